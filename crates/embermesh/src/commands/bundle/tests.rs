#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;
use crate::commands::CommandError;
use crate::commands::cli::Format;
use crate::commands::client::test_server::{Reply, TestServer};
use crate::commands::output::Output;

fn tar_of(files: &[(&str, u64)]) -> File {
    let mut tar = tar::Builder::new(tempfile::tempfile().unwrap());
    for (name, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(*bytes);
        tar.append_data(&mut header, name, &*vec![7; *bytes as usize]).unwrap();
    }
    tar.into_inner().unwrap()
}

/// Uploads one piece to a node that answers with these statuses in turn.
async fn upload(statuses: &'static [u16]) -> Result<String, CommandError> {
    let bundle = Bundle::of_tar(tar_of(&[("a", 1)])).unwrap();
    let answer = json!({"bundle": "b", "missing": [bundle.manifest.layers[0].0[0].hash]}).to_string();
    let server = TestServer::start(move |_, before| Reply::Json(statuses[before], answer.clone())).await;
    let ended = bundle
        .upload(&server.client(PIECE_PATIENCE), "_", &mut Output::new(Format::Table, &mut io::sink(), &mut io::sink()))
        .await;
    assert_eq!(server.received().len(), statuses.len());
    ended
}

#[test]
fn the_pieces_of_a_tar_file_are_its_bytes_and_a_renamed_entry_keeps_those_of_its_data() {
    let [first, second] = ["short", &"long".repeat(50)].map(|name| {
        let file = tar_of(&[("a", 1), ("b", 0), (name, MAX_PIECE_BYTES + 1), ("c", 513)]);
        let entries = read_range(&file, 0..file.metadata().unwrap().len() - 2 * TAR_BLOCK_BYTES).unwrap();
        let Bundle { manifest, read } = Bundle::of_tar(file).unwrap();
        assert!(Vec::from_iter(manifest.pieces().map(|piece| read(piece).unwrap())).concat() == entries);
        manifest
    });
    assert_eq!((first.layers.len(), &first.layers[1].0[1..]), (3, &second.layers[1].0[1..]));
}

#[tokio::test]
async fn an_upload_is_announced_again_after_a_failure_that_may_pass() {
    assert_eq!(upload(&[200, 503, 200, 200]).await.unwrap(), "b");
    assert_eq!(upload(&[200, 404, 200, 200]).await.unwrap(), "b");
    assert!(upload(&[200, 507]).await.is_err());
}

#[tokio::test]
async fn a_damaged_piece_is_not_passed_on() {
    let server = TestServer::saying(200, "1").await;
    let download = Download { client: &server.client(PIECE_PATIENCE), namespace: "_" };
    let error = download.pieces(&[&piece_of(b"2")], |_, _| unreachable!()).await.unwrap_err();
    assert!(error.to_string().contains("damaged"), "{error}");
}

#[tokio::test]
async fn a_change_that_lacks_pieces_is_repeated_twice() {
    let server = TestServer::saying(424, "{}").await;
    let client = server.client(PIECE_PATIENCE);
    let (mut answers, mut remarks) = (io::sink(), io::sink());
    let mut output = Output::new(Format::Table, &mut answers, &mut remarks);
    assert!(resending(&mut output, async |_| Ok(client.put("/", &()).await?)).await.is_err());
    assert_eq!(server.received().len(), 3);
}
