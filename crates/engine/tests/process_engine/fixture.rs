//! What the tests of both engines share: the list of cases, a container's specification, its lines, and calls to it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use embermesh_engine::logs::{LogSink, Stream};
use embermesh_engine::{ContainerSpec, Engine, EngineError, Guards, Reply, Runtime};
use serde_json::Value;

pub(crate) const LONG: Duration = Duration::from_secs(30);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// The guards of a function in an open mesh.
pub(crate) const OPEN_MESH: Guards =
    Guards { tasks: 1024, function_network: false, private_siblings: false, pulled_image: false };

/// The list of a file's cases. The file names their type `Case`.
macro_rules! cases {
    ($($name:ident),* $(,)?) => {
        pub(crate) const ALL: &[(&str, Case)] = &[$((stringify!($name), |bench| Box::pin($name(bench)))),*];
    };
}
pub(crate) use cases;

#[derive(Debug, Default)]
pub(crate) struct Lines(pub(crate) Mutex<Vec<String>>);

impl LogSink for Lines {
    fn line(&self, stream: Stream, activation: Option<&str>, text: &str) {
        self.0.lock().unwrap().push(format!("{stream:?} {} {text}", activation.unwrap_or("-")));
    }

    fn end(&self, stream: Stream, activation: &str) {
        self.0.lock().unwrap().push(format!("{stream:?} {activation} ends"));
    }
}

pub(crate) fn spec(id: &str, logs: Arc<dyn LogSink>) -> ContainerSpec {
    ContainerSpec {
        api: None,
        service: None,
        id: id.into(),
        namespace: "guest".to_owned(),
        action: "test".to_owned(),
        revision: "1@n1".to_owned(),
        runtime: Runtime::Builtin,
        image: None,
        upload: None,
        is_outbound: false,
        rule: Default::default(),
        guards: OPEN_MESH,
        siblings: None,
        code_bytes: 0,
        has_bundle: false,
        memory_mb: 128,
        allowance_mb: None,
        memory_use: Arc::default(),
        concurrency: 4,
        max_result_bytes: 1 << 20,
        logs,
    }
}

/// Has the stand-in in that container do what the body says.
pub(crate) async fn ask(engine: &impl Engine, id: &str, body: Value) -> Result<Reply, EngineError> {
    engine.run(id, Bytes::from(body.to_string()), LONG).await
}

#[track_caller]
pub(crate) fn refused(outcome: Result<(), EngineError>) -> String {
    let Err(EngineError::Refused(why)) = outcome else { panic!("not refused: {outcome:?}") };
    why
}
