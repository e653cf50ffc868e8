//! What `export` does with an entity that it can't fetch.

use super::*;
use crate::commands::client::test_server::Reply;

#[tokio::test]
async fn an_export_leaves_out_only_what_was_deleted_or_may_be_skipped() {
    const LISTED: &str = r#"{"entities":[{"collection":"actions","namespace":"guest","name":"a"}]}"#;
    const SKIP: &str = " --skip-unavailable";
    for (status, listed_later, option, exit) in [
        (404, r#"{"entities":[]}"#, "", Exit::Ok),
        (404, LISTED, "", Exit::NotFound),
        (404, LISTED, SKIP, Exit::Ok),
        (401, LISTED, SKIP, Exit::NotAuthorised),
        (429, LISTED, SKIP, Exit::Unavailable),
        (500, LISTED, SKIP, Exit::Failure),
    ] {
        let replies = [(200, LISTED), (status, "{}"), (200, listed_later)];
        let server =
            TestServer::start(move |_, before| Reply::Json(replies[before].0, replies[before].1.to_owned())).await;
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("backup");
        let ran = run_line(&server.url, &format!("export {}{option}", file.display())).await;
        assert_eq!((ran.exit, file.exists()), (exit, exit == Exit::Ok), "{status}{option}: {ran:?}");
    }
}
