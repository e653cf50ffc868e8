//! Compiles proto/ without `protoc`.

use std::{env, error::Error, fs, path::PathBuf};

fn main() -> Result<(), Box<dyn Error>> {
    let root = PathBuf::from("../../proto");
    let files = [
        "embermesh/v1/mesh.proto",
        "embermesh/v1/replication.proto",
        "embermesh/v1/quota.proto",
        "embermesh/v1/tenure.proto",
        "embermesh/v1/trust.proto",
        "embermesh/v1/operator.proto",
        "embermesh/v1/volume.proto",
        "embermesh/v1/bench.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={}", root.join(file).display());
    }
    let descriptors = protox::compile(files, [&root])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), prost::Message::encode_to_vec(&descriptors))?;
    tonic_prost_build::configure()
        .bytes(".embermesh.v1.Activation.body")
        .bytes(".embermesh.v1.RunFrame.lease")
        .bytes(".embermesh.v1.ProxyRequest.run")
        .bytes(".embermesh.v1.ProxyHeader")
        .bytes(".embermesh.v1.RunResult.body")
        .bytes(".embermesh.v1.FetchResultReply.body")
        .bytes(".embermesh.v1.CodeChunk.data")
        .bytes(".embermesh.v1.RecordsPiece.json")
        .bytes(".embermesh.v1.JournalCall.params")
        .bytes(".embermesh.v1.EchoMessage.body")
        .bytes(".embermesh.v1.VolumeReply")
        .bytes(".embermesh.v1.VolumePieces")
        .bytes(".embermesh.v1.VolumeChanges")
        .bytes(".embermesh.v1.VolumeFile")
        .bytes(".embermesh.v1.VolumePart")
        .bytes(".embermesh.v1.TarPart")
        .compile_fds(descriptors)?;
    Ok(())
}
