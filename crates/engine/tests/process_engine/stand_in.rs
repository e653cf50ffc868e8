//! What runs in the containers of these tests: serves /init and /run as the contract says, and does what
//! the body of /run asks for. `python` and `nodejs` stand for programs that fail to start.

use std::collections::HashMap;
use std::fs::File;
use std::hint::black_box;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::{TcpListener, UnixListener};

pub(crate) fn serve(args: impl Iterator<Item = String>) -> ExitCode {
    let args: Vec<String> = args.collect();
    let options: HashMap<&str, &str> = args.chunks(2).map(|pair| (pair[0].as_str(), pair[1].as_str())).collect();
    if options["--runtime"] == "python" || options["--runtime"] == "nodejs" {
        eprintln!("interpreter is {}", options["--interpreter"]);
        eprintln!("cannot start on purpose");
        return ExitCode::from(3);
    }
    std::thread::spawn(|| {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        std::process::exit(0);
    });
    let socket = PathBuf::from(options["--socket"]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(listen(socket));
    ExitCode::SUCCESS
}

/// Boxed, because answering a request may start another listener.
fn listen(socket: PathBuf) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(async move {
        // Bind through the folder's file descriptor, because a socket address can't hold a long path.
        let folder = File::open(socket.parent().unwrap()).unwrap();
        let early = Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string()).join("early");
        let listener = UnixListener::bind(&early).unwrap();
        std::fs::rename(&early, socket).unwrap();
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let service = hyper::service::service_fn(answer);
            tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    })
}

pub(crate) async fn answer(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, !> {
    if request.uri().path() == "/adopt" {
        return Ok(Response::new(Full::new(json!({"running": 0}).to_string().into())));
    }
    if request.uri().path() == "/stop" {
        return Ok(Response::default());
    }
    let init = request.uri().path() == "/init";
    let body = request.into_body().collect().await.unwrap().to_bytes();
    let asked: Value = serde_json::from_slice(&body).unwrap();
    let mut response = Response::builder();
    if init && let Some(file) = asked["socket"].as_str() {
        let path = std::env::current_dir().unwrap().join(file);
        tokio::spawn(listen(path.clone()));
        while !path.exists() {
            tokio::task::yield_now().await;
        }
        response = response.header("x-embermesh-socket", path.to_str().unwrap());
    }
    let answer = if init && asked["do"].is_null() { json!({"ok": true}).to_string() } else { act(&asked).await };
    Ok(response.header("x-embermesh-log-lines", "2").body(Full::new(answer.into())).unwrap())
}

async fn act(asked: &Value) -> String {
    let number = |name: &str| asked[name].as_u64().unwrap();
    let bytes = || usize::try_from(number("mb")).unwrap() << 20;
    match asked["do"].as_str().unwrap() {
        "echo" => {}
        "environment" => return json!(std::env::vars().collect::<HashMap<_, _>>()).to_string(),
        "limits" => return json!(std::fs::read_to_string("/proc/self/limits").unwrap()).to_string(),
        "sleep" => tokio::time::sleep(Duration::from_millis(number("ms"))).await,
        "swallow" => drop(black_box(vec![1_u8; bytes()])),
        "keep" => std::mem::forget(black_box(vec![1_u8; bytes()])),
        "reserve" => std::mem::forget(black_box(Vec::<u8>::with_capacity(bytes()))),
        "fill" => std::fs::write(asked["path"].as_str().unwrap(), vec![1_u8; bytes()]).unwrap(),
        "copy" => {
            let path = asked["path"].as_str().unwrap();
            std::io::copy(&mut std::io::repeat(1).take(number("mb") << 20), &mut File::create(path).unwrap()).unwrap();
            File::open(path).unwrap().sync_all().unwrap();
            std::io::copy(&mut File::open(path).unwrap(), &mut std::io::sink()).unwrap();
        }
        "delete" => std::fs::remove_file(asked["path"].as_str().unwrap()).unwrap(),
        "connect" => {
            let to = asked["to"].as_str().unwrap();
            let connected = tokio::time::timeout(Duration::from_secs(2), tokio::net::TcpStream::connect(to)).await;
            return json!({"connected": matches!(connected, Ok(Ok(_)))}).to_string();
        }
        "keep connection" => std::mem::forget(std::net::TcpStream::connect(asked["to"].as_str().unwrap()).unwrap()),
        "serve" => drop(tokio::spawn(serve_port())),
        "write" => return json!({"written": std::fs::write(asked["path"].as_str().unwrap(), "x").is_ok()}).to_string(),
        "answer" => return "x".repeat(asked["bytes"].as_u64().unwrap().try_into().unwrap()),
        "print" => print(asked["lines"].as_str().unwrap()),
        "exit" => {
            eprintln!("exiting on purpose");
            std::process::exit(number("code").try_into().unwrap());
        }
        "daemons" => {
            for _ in 0..number("count") {
                again(&["__daemon"]).wait().unwrap();
            }
        }
        "hogs" => {
            for _ in 0..number("count") {
                // The children are never waited for. They end with the container.
                drop(again(&["__hog", &number("mb").to_string()]));
            }
        }
        other => panic!("cannot {other}"),
    }
    json!({"pid": std::process::id()}).to_string()
}

/// Answers each request to `$PORT` with an empty page.
async fn serve_port() {
    let listener = TcpListener::bind(format!("127.0.0.1:{}", std::env::var("PORT").unwrap())).await.unwrap();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let service = hyper::service::service_fn(|_| async { Ok::<_, !>(Response::new(Full::<Bytes>::default())) });
        tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

fn print(lines: &str) {
    for stream in [&mut std::io::stdout() as &mut dyn Write, &mut std::io::stderr()] {
        stream.write_all(lines.as_bytes()).unwrap();
        stream.flush().unwrap();
    }
}

/// Daemonises: detaches from its session, process group, parent and the parent's pipes, and keeps running.
pub(crate) fn daemon() -> ExitCode {
    if nix::unistd::setsid().is_ok() && std::env::args().len() == 2 {
        // The process that adopts the child reaps it.
        drop(again(&["__daemon", "stays"]));
        return ExitCode::SUCCESS;
    }
    loop {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Uses that many megabytes and keeps them.
pub(crate) fn hog(mut args: impl Iterator<Item = String>) -> ExitCode {
    let mb: usize = args.next().unwrap().parse().unwrap();
    let memory = vec![1_u8; mb << 20];
    loop {
        std::thread::sleep(Duration::from_secs(1));
        black_box(&memory);
    }
}

fn again(args: &[&str]) -> std::process::Child {
    let mut command = Command::new("/proc/self/exe");
    command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}
