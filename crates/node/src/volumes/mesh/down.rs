//! The services that a lost node keeps down. `doctor`, the page, the metrics, `forget` and a visitor's 503 all ask here.
//!
//! A service names its node, so it stays in the list when that node is forgotten. Peers are asked only for their copies.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use embermesh_proto::v1;
use embermesh_types::down::DownService;
use embermesh_types::mesh_api::Problem;
use embermesh_types::volume::{CopyView, State, VolumeView};
use jiff::Timestamp;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::Newness;
use crate::actions::registry::entity::Action;
use crate::volumes::Volumes;

/// What peers are asked to inspect.
pub(crate) const SUBJECT: &str = "copies";
/// However many visitors come, the peers are asked only so often.
const ANSWERS_KEPT: Duration = Duration::from_secs(2);

pub(crate) struct DownServices {
    volumes: Arc<Volumes>,
    /// Held while the peers are asked.
    last: Mutex<Option<(Instant, Arc<Copies>)>>,
}

/// What the live nodes have of other nodes' volumes.
struct Copies {
    /// By the volume's namespace and id.
    newest: BTreeMap<(String, String), CopyView>,
    have_all_answered: bool,
}

/// Why a service runs at one node only.
enum Tie {
    Volume { id: String },
    Pin,
}

impl DownServices {
    pub(crate) fn new(volumes: Arc<Volumes>) -> Self {
        Self { volumes, last: Mutex::default() }
    }

    /// By namespace and name.
    pub(crate) async fn list(&self, wanted: impl Fn(&Action) -> bool) -> Vec<DownService> {
        let actions = self.volumes.actions.registry().all::<Action>(wanted);
        self.among(&actions).await
    }

    pub(crate) async fn find(&self, action: &Arc<Action>) -> Option<DownService> {
        self.among(std::slice::from_ref(action)).await.pop()
    }

    /// Prometheus text. The series without labels keeps a sum at 0 while no service is down.
    pub(crate) async fn metrics(&self, only: Option<&str>) -> String {
        let mut text = "# HELP embermesh_service_down Services that can't run, because their node is away.\n\
                        # TYPE embermesh_service_down gauge\n\
                        embermesh_service_down 0\n"
            .to_owned();
        let all = self.list(|action| only.is_none_or(|only| only == action.namespace)).await;
        for DownService { namespace, service, node, cause, copy, .. } in all {
            let as_of = copy.as_ref().and_then(as_of).unwrap_or_default();
            let copy = copy.map(|copy| copy.node).unwrap_or_default();
            let labels = format!("namespace={namespace:?},action={service:?},node={node:?},cause={cause:?}");
            writeln!(text, "embermesh_service_down{{{labels},copy={copy:?},copy_as_of={as_of:?}}} 1").ok();
        }
        text
    }

    /// The folders here from which a volume could be recovered. It reads no disk.
    pub(crate) fn copies_here(&self) -> Vec<VolumeView> {
        let mut folders = self.volumes.index().all();
        folders.retain(|folder| !self.volumes.is_primary(&folder.volume));
        let views = folders.iter().map(|folder| self.volumes.view_of(&folder.volume, folder.has_files));
        views.filter(|view| view.state == State::Away && view.copy.is_some()).collect()
    }

    async fn among(&self, actions: &[Arc<Action>]) -> Vec<DownService> {
        // To a node that has just started, all peers seem to be away.
        let membership = &self.volumes.membership;
        if !membership.mesh_wait_is_over() && actions.iter().any(|action| self.lost_node_of(action).is_some()) {
            membership.wait_for_mesh().await;
        }
        let lost = Vec::from_iter(actions.iter().filter_map(|action| Some((action, self.lost_node_of(action)?))));
        if lost.is_empty() {
            return Vec::new();
        }
        let copies = self.copies().await;
        lost.into_iter().map(|(action, (node, tie))| copies.describe(action, node, tie)).collect()
    }

    fn lost_node_of(&self, action: &Arc<Action>) -> Option<(String, Tie)> {
        let place = action.service()?.volume.as_ref().and_then(|volume| volume.place.as_ref());
        if let Some(place) = place.filter(|place| self.is_away(&place.node)) {
            return Some((place.node.clone(), Tie::Volume { id: place.id.clone() }));
        }
        let spec = self.volumes.actions.catalog().spec(action);
        let mut pins = spec.constraints.require.iter().filter_map(|label| label.strip_prefix("node="));
        pins.find(|node| self.is_away(node)).map(|node| (node.to_owned(), Tie::Pin))
    }

    /// A node that gossip shows is not lost, even if this node has no route to it.
    fn is_away(&self, node: &str) -> bool {
        let is_heard = self.volumes.membership.peers().known(node).is_some_and(|(_, address)| address.is_some());
        !is_heard && node != self.volumes.context.id().as_str()
    }

    async fn copies(&self) -> Arc<Copies> {
        let mut last = self.last.lock().await;
        if let Some((_, copies)) = last.as_ref().filter(|(at, _)| at.elapsed() < ANSWERS_KEPT) {
            return copies.clone();
        }
        let question = v1::InspectRequest { what: SUBJECT.to_owned(), ..Default::default() };
        let (answers, silent) = self.volumes.membership.peers().inspect::<Vec<VolumeView>>(question).await;
        let mut folders = Vec::from_iter(answers.into_iter().flatten().chain(self.copies_here()));
        folders.sort_by_cached_key(Newness::of);
        let mut newest = BTreeMap::new();
        for folder in folders {
            newest.extend(folder.copy.map(|copy| ((folder.namespace, folder.place.id), copy)));
        }
        let copies = Arc::new(Copies { newest, have_all_answered: silent.is_empty() });
        *last = Some((Instant::now(), copies.clone()));
        copies
    }
}

impl Copies {
    fn describe(&self, action: &Action, node: String, tie: Tie) -> DownService {
        let namespace = action.namespace.clone();
        let service = action.name.clone();
        let (cause, copy, why, remedy) = match tie {
            Tie::Volume { id } => {
                let copy = self.newest.get(&(namespace.clone(), id)).cloned();
                let why = format!("its volume is on node {node}, which is away. {}", self.loss(copy.as_ref()));
                let remedy = match copy {
                    Some(_) => format!("run `embermesh volume recover {service} --namespace {namespace}`"),
                    None if self.have_all_answered => "use a backup: see `embermesh restore --service`".to_owned(),
                    None => format!("look for a copy with `embermesh volume list --namespace {namespace}`"),
                };
                ("volume", copy, why, remedy)
            }
            Tie::Pin => {
                let remedy = "deploy the service with `--require node=OTHER`".to_owned();
                ("pin", None, format!("it requires node {node}, which is away"), remedy)
            }
        };
        let found = format!("/{namespace}/{service} is down: {why}");
        let problem = Problem { found, mend: format!("start {node}, or {remedy}") };
        DownService { namespace, service, node, cause: cause.to_owned(), copy, problem }
    }

    /// What a recovery would give up.
    fn loss(&self, copy: Option<&CopyView>) -> String {
        match copy.map(|copy| (&copy.node, as_of(copy))) {
            Some((node, Some(time))) => format!("The copy on {node} has the writes up to {time}, and no later ones"),
            Some((node, None)) => format!("The copy on {node} is of unknown age"),
            None if self.have_all_answered => "No live node has a copy".to_owned(),
            None => "No node that has answered has a copy".to_owned(),
        }
    }
}

fn as_of(copy: &CopyView) -> Option<String> {
    let time = Timestamp::from_millisecond(copy.as_of_ms?.try_into().ok()?).ok()?;
    Some(time.strftime("%F %T UTC").to_string())
}
