//! Images that `deploy` takes from the user's Docker.

use serde_json::{Value, json};

use super::engine::{DockerMesh, Image, docker, try_docker};
use crate::support::user::User;
use crate::support::{Agent, expect_words, soon, until};

/// Serves as a service and as a function.
const SERVER: &str = "import http.server as h, os
class Handler(h.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get('Content-Length', 0)))
        self.send_response(200); self.send_header('Content-Length', 11); self.end_headers()
        self.wfile.write(b'{\"build\":%d}' % int(os.environ['BUILD']))
    do_POST = do_GET
h.socket.getfqdn = str
h.ThreadingHTTPServer(('', 8080), Handler).serve_forever()
";

/// All builds have the same tag.
fn build(python: &Image, number: u8) -> Image {
    python.running(SERVER, &[&format!("--env=BUILD={number}"), "--volume=/data"])
}

/// The id and the name of each image that the node has loaded.
fn loaded_by(node: &Agent) -> impl Fn() -> Vec<String> + use<> {
    let filter = format!("label=embermesh.upload.instance={}", node.status()["instance"].as_str().unwrap());
    // The containerd store fails a listing during a removal.
    let list = move || try_docker(&["images", "-af", &filter, "--format={{.ID}} {{.Repository}}"]).ok();
    move || soon("Docker lists its images", &list).lines().map(str::to_owned).collect()
}

#[test]
#[ignore = "needs Docker and Python"]
fn an_image_that_no_docker_has_any_more_answers_at_another_node_and_after_a_rollback_and_only_for_its_namespace() {
    let python = Image::of_python_alone("upload");
    let mut mesh = DockerMesh::with(2, |node| node.arg("--ingress=127.0.0.1:0"));
    let (user, loaded) = (User::of(&mesh), loaded_by(&mesh[2]));
    let answers = |mesh: &DockerMesh, number: u8| {
        let call =
            format!("curl -s -m 60 -H 'Host: shop.guest.localhost' {} || true", mesh[2].status()["ingress_addr"]);
        until("that build answers", || user.types(0, &call) == format!(r#"{{"build":{number}}}"#));
    };
    let [first, second] = [1, 2].map(|number| {
        let image = build(&python, number);
        user.types(0, &format!("embermesh deploy shop --image {} --require node=n2 --disposable", image.0))
    });
    expect_words(&first, &["started on n2"]);
    expect_words(&second, &["image id sha256:"]);
    assert!(!second.contains("is not uploaded"), "{second}");
    drop(python);
    answers(&mesh, 2);

    mesh.agent(2).kill_and_restart();
    let kept = soon("the first build is removed", || <[String; 1]>::try_from(loaded()).ok());
    let id = kept[0].strip_suffix(" <none>").unwrap();
    for name in [id, &id[..6], &format!("sha256:{id}")] {
        let said = user.types(0, &format!("! embermesh deploy x --name /other/x --image {name} --no-upload"));
        expect_words(&said, &["is not on this engine"]);
    }
    User::of(&mesh).types(0, "embermesh action rollback shop --api $n2");
    answers(&mesh, 1);
    drop(mesh);
    assert_eq!(loaded(), [""; 0], "a node that leaves takes its images along");
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_function_keeps_its_upload_until_an_update_names_an_image_and_deploys_by_name_where_the_user_has_no_docker() {
    let python = Image::of_python_alone("box");
    let (mesh, image) = (DockerMesh::of(1), build(&python, 1));
    let (user, deploy) = (User::of(&mesh), format!("deploy box --image {}", image.0));
    let runs = || mesh[1].run("box", &json!({})).number("build");
    user.saves("box/index.js", "");
    expect_words(&user.types(0, &format!("embermesh {deploy}")), &["`box` exists here", "add --port"]);
    let action: Value = serde_json::from_str(&user.types(0, "embermesh action get box --output json")).unwrap();
    assert_eq!(action["exec"]["image_arch"], std::env::consts::ARCH);
    // Only Docker's classic store has the mesh's id, which tells another machine that the image is the same.
    let has_same_id = action["exec"]["image_id"] == docker(&["image", "inspect", "--format={{.Id}}", &image.0]);
    for home in ["$HOME"].into_iter().chain(has_same_id.then_some("$HOME/another")) {
        let said = user.types(0, &format!("HOME={home} embermesh {deploy}"));
        assert!(said.contains("unchanged") && !said.contains("taking"), "{said}");
    }

    drop(image);
    let image = build(&python, 2);
    user.saves("box/index.js", "// new");
    user.types(0, "embermesh deploy box && embermesh action update box --main other");
    assert_eq!((runs(), mesh[1].log().matches("an uploaded image was loaded").count()), (1, 1));
    user.types(0, &format!("embermesh action update box --image {}", image.0));
    assert_eq!(runs(), 2);

    let said = user.types(0, &format!("env PATH=/none $(command -v embermesh) {deploy}"));
    expect_words(&said, &["is not uploaded", "may run different builds", "updated action"]);
    drop(mesh);
    docker(&["image", "inspect", &image.0]);
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_command_replaces_that_of_an_image_until_it_is_taken_back() {
    let python = Image::of_python_alone("run");
    let image = build(&python, 1);
    let mesh = DockerMesh::with(1, |node| node.arg("--ingress=127.0.0.1:0"));
    let user = User::of(&mesh);
    let visit = format!("curl -s -m 60 -H 'Host: shop.guest.localhost' {}", mesh[1].status()["ingress_addr"]);
    user.saves("shop/embermesh-app.toml", &format!("image = '{}'\nrun = 'python3 -m http.server $PORT'", image.0));
    expect_words(&user.types(0, &format!("embermesh deploy shop --disposable && {visit}")), &["Directory listing"]);
    expect_words(
        &user.types(0, &format!("rm -r shop; embermesh deploy shop --run none && {visit}")),
        &[r#"{"build":1}"#],
    );
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_node_with_both_engines_keeps_its_images_at_a_stop_and_removes_them_when_it_leaves() {
    let python = Image::of_python_alone("kept");
    let image = build(&python, 1);
    let mut mesh = DockerMesh::of_both_engines(1, |node| node.arg("--ingress=127.0.0.1:0"));
    User::of(&mesh).types(0, &format!("embermesh deploy web --image {} --disposable", image.0));
    let loaded = loaded_by(&mesh[1]);
    mesh.agent(1).stop();
    assert_eq!(loaded().len(), 1);
    mesh.agent(1).restart();
    drop(mesh);
    assert_eq!(loaded(), [] as [String; 0]);
}
