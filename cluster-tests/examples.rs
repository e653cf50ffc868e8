//! Types the commands of each README in deploy/examples, and compares the answers with those that it shows.
//!
//! No registry is asked. Debian's builds, or wheels that were downloaded before, stand in for the modules of PyPI and npm,
//! and this host's programs for the images.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use serde_json::json;

use crate::docker::engine::{DockerMesh, Image};
use crate::support::user::User;
use crate::support::{Mesh, Plan, SOON, expect_words, until};

const INGRESS: &str = "--ingress=127.0.0.1:0";

#[test]
#[ignore = "needs Python with pip, and python3-markdown"]
fn the_python_function_runs_with_its_modules() {
    let mesh = Mesh::of(1);
    let mut user = with_example(&mesh, "python-modules");
    user.saves("markdown-3.4.dist-info/METADATA", "Metadata-Version: 2.1\nName: markdown\nVersion: 3.4\n");
    user.saves("markdown-3.4.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n");
    user.saves("markdown-3.4.dist-info/RECORD", "");
    let module = of_debian("python3-markdown", "usr/lib/python3/dist-packages/markdown");
    user.types(0, &format!("python3 -m zipfile -c markdown-3.4-py3-none-any.whl {module:?} markdown-3.4.dist-info"));
    let wheels = user.home.display().to_string();
    user.variables.extend([("PIP_NO_INDEX".into(), "1".into()), ("PIP_FIND_LINKS".into(), wheels)]);
    follow(&mesh, &user, &[]);
}

#[test]
#[ignore = "needs Python and curl"]
fn the_web_app_streams() {
    let mesh = Plan::nodes(1).arg(INGRESS).start();
    follow(&mesh, &with_example(&mesh, "streaming-app"), &[]);
}

#[test]
#[ignore = "needs Python and curl"]
fn the_guest_book_keeps_its_entries() {
    let mesh = Plan::nodes(2).arg(INGRESS).start();
    follow(&mesh, &with_example(&mesh, "guest-book"), &[]);
}

#[test]
#[ignore = "needs Node.js with npm, and node-ws"]
fn the_websocket_server_relays_messages() {
    let mesh = Plan::nodes(1).arg(INGRESS).start();
    let mut user = with_example(&mesh, "websocket");
    let module = of_debian("node-ws", "usr/share/nodejs/ws");
    user.types(0, &format!("cp -rL {module:?} package && tar -czf ws.tgz package"));
    let manifest: serde_json::Value = serde_json::from_slice(&fs::read(module.join("package.json")).unwrap()).unwrap();
    let (version, archive) =
        (manifest["version"].as_str().unwrap().to_owned(), fs::read(user.home.join("ws.tgz")).unwrap());
    let registry = serve(move |url, request| {
        let release = json!({"name": "ws", "version": version, "dist": {"tarball": format!("{url}/ws/-/ws.tgz")}});
        match request.split(' ').nth(1).unwrap() {
            "/ws" => json!({"name": "ws", "versions": {&version: release}}).to_string().into_bytes(),
            "/ws/-/ws.tgz" => archive.clone(),
            _ => b"{}".to_vec(),
        }
    });
    user.saves(".npmrc", &format!("registry={registry}\naudit=false\nupdate-notifier=false\n"));
    user.variables.push(("npm_config_registry".into(), registry));
    follow(&mesh, &user, &[]);
}

#[test]
#[ignore = "needs Docker, Python and curl"]
fn the_docker_image_is_built_uploaded_and_served() {
    let base = Image::of_python_alone("example");
    let built = Image(format!("{}-built", base.0));
    let mesh = DockerMesh::with(1, |node| node.arg(INGRESS));
    let user = with_example(&mesh, "image");
    user.types(0, &format!("sed -i 's/^FROM python:.*/FROM {}/' example/Dockerfile", base.0));
    follow(&mesh, &user, &[("greeter:1", &built.0)]);
}

#[test]
#[ignore = "needs Python"]
fn the_nightly_job_signs_with_its_secret() {
    let mesh = Mesh::of(1);
    let user = with_example(&mesh, "nightly-job");
    follow(&mesh, &user, &[]);

    // A real tick, with a webhook.
    let (sender, posts) = mpsc::channel();
    let webhook = serve(move |_, request| {
        sender.send(request.to_lowercase()).ok();
        Vec::new()
    });
    user.types(0, &format!("embermesh schedule create soon report --every 1s -p url {webhook}/hook"));
    expect_words(&posts.recv_timeout(SOON).unwrap(), &["post /hook", "x-signature: sha256=", r#"{"day": "20"#]);
    user.types(0, "embermesh schedule delete soon");
}

#[test]
#[ignore = "needs PostgreSQL, Redis, Python with pip, root, and the wheels that .ci/run downloads"]
fn the_shop_takes_an_order_to_its_worker() {
    let mesh = Plan::nodes(2).arg(INGRESS).set("EMBERMESH_ENGINE_CONFINEMENT", "required").start();
    let mut user = with_example(&mesh, "shop");
    user.types(0, "mv example shop && mkdir example && mv shop example");
    let (guide, _) = include_str!("../docs/guides/run-a-whole-app.md").split_once("## Look into the database").unwrap();
    user.saves("example/README.md", guide);
    user.saves("example/db/postgres.sh", include_str!("services/postgres.sh"));
    let wheels = root().join("target/shop-wheels").display().to_string();
    user.variables.extend([("PIP_NO_INDEX".into(), "1".into()), ("PIP_FIND_LINKS".into(), wheels)]);
    let of_debian = [
        ("--image postgres:17", "--run 'exec sh postgres.sh'"),
        ("--volume /var/lib/postgresql/data", "--volume"),
        ("queue --image redis:7", "db --name queue --run 'exec redis-server'"),
    ];
    follow(&mesh, &user, &of_debian);
}

#[test]
fn the_index_lists_each_example_and_a_test_follows_it() {
    let (index, tests) = (include_str!("../deploy/examples/README.md"), include_str!("examples.rs"));
    let folders = fs::read_dir(root().join("deploy/examples")).unwrap().map(|entry| entry.unwrap().path());
    for folder in folders.filter(|path| path.is_dir()) {
        let name = folder.file_name().unwrap().to_str().unwrap();
        assert!(
            index.contains(&format!("]({name}/README.md)")) && tests.contains(&format!("&mesh, {name:?})")),
            "{name}"
        );
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// A folder of a package that `.ci/run` has unpacked, or that is installed.
fn of_debian(package: &str, folder: &str) -> PathBuf {
    let places = [root().join("target").join(package).join(folder), Path::new("/").join(folder)];
    places.into_iter().find(|place| place.exists()).unwrap_or_else(|| panic!("install {package}, or run .ci/run"))
}

/// A user who has a copy of the example in the folder `example`.
fn with_example(mesh: &Mesh, name: &str) -> User {
    let user = User::of(mesh);
    user.types(0, &format!("cp -r {:?} example", root().join("deploy/examples").join(name)));
    user
}

/// Runs each `$` line of the README's `console` blocks, with the mesh's own port and these replacements.
#[track_caller]
fn follow(mesh: &Mesh, user: &User, replacements: &[(&str, &str)]) {
    let mut readme = fs::read_to_string(user.home.join("example/README.md")).unwrap();
    if let Some((_, port)) = mesh[1].status()["ingress_addr"].as_str().and_then(|address| address.rsplit_once(':')) {
        readme = readme.replace(":8080", &format!(":{port}"));
    }
    let readme = replacements.iter().fold(readme, |text, (old, new)| text.replace(old, new));
    let blocks = readme.split("```console").skip(1).map(|rest| rest.split_once("\n```").unwrap().0);
    let steps = Vec::from_iter(blocks.flat_map(|block| block.split("\n$ ").skip(1)));
    assert!(steps.len() >= 2, "{readme}");
    for step in steps {
        let (line, shown) = step.split_once('\n').unwrap_or((step, ""));
        user.saves("step.sh", line);
        let run = || user.types(0, "cd example && timeout 300 sh ../step.sh 2>&1");
        if line.starts_with("embermesh activation list") || shown == "tea: packed" {
            // The call or the job before it may still run.
            until(&format!("`{line}` shows {shown}"), || fits(&run(), shown));
        } else {
            let said = run();
            assert!(fits(&said, shown), "$ {line}\n{said}\nbut the README shows:\n{shown}");
        }
    }
}

/// `…` stands for any text. White space does not count.
fn fits(said: &str, shown: &str) -> bool {
    let [said, shown] = [said, shown].map(|text| format!("^{}$", String::from_iter(text.split_whitespace())));
    shown.split('…').try_fold(said.as_str(), |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

/// An HTTP server on loopback. `answer` gets its URL, which is also returned, and the text of a request.
fn serve(answer: impl Fn(&str, &str) -> Vec<u8> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let own = url.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let (mut reader, mut request) = (BufReader::new(&stream), String::new());
            while reader.read_line(&mut request).is_ok_and(|length| length > 2) {}
            let lower = request.to_lowercase();
            let length = lower.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            if request.is_empty() || reader.take(length.unwrap_or(0)).read_to_string(&mut request).is_err() {
                continue;
            }
            let body = answer(&own, &request);
            let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
            (&stream).write_all(&[head.into_bytes(), body].concat()).ok();
        }
    });
    url
}
