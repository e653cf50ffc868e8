#![allow(clippy::unwrap_used)]

use std::assert_matches;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const LIMIT: usize = 1000;

/// What the other side does with each request it read.
#[derive(Clone, Copy)]
enum Does {
    Answers(&'static str),
    ClosesUnread,
    ClosesAfterReading,
    Nothing,
}

struct Server {
    folder: tempfile::TempDir,
    connections: Arc<AtomicUsize>,
    requests: Arc<AtomicUsize>,
}

impl Server {
    fn path(&self) -> PathBuf {
        self.folder.path().join("socket")
    }
}

fn serve(does: Does) -> Server {
    serve_in(does, tempfile::tempdir().unwrap())
}

fn serve_in(does: Does, folder: tempfile::TempDir) -> Server {
    let server = Server { folder, connections: Arc::default(), requests: Arc::default() };
    let listener = UnixListener::bind(server.path()).unwrap();
    let (connections, requests) = (server.connections.clone(), server.requests.clone());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            connections.fetch_add(1, Ordering::SeqCst);
            tokio::spawn(connection(stream, does, requests.clone()));
        }
    });
    server
}

async fn connection(mut stream: UnixStream, does: Does, requests: Arc<AtomicUsize>) {
    if matches!(does, Does::ClosesUnread) {
        return;
    }
    let mut buffer = vec![0; 4096];
    while let Ok(read @ 1..) = stream.read(&mut buffer).await {
        // Each test's request is sent, and so arrives, in one piece.
        assert!(buffer[..read].starts_with(b"POST /run HTTP/1.1\r\n"));
        requests.fetch_add(1, Ordering::SeqCst);
        match does {
            Does::Answers(text) => stream.write_all(text.as_bytes()).await.unwrap(),
            Does::Nothing => {}
            Does::ClosesUnread | Does::ClosesAfterReading => return,
        }
    }
}

fn client(path: &Path) -> Client {
    Client::new(Address::Unix(path.to_owned()), 2, LIMIT)
}

async fn run(client: &Client) -> Result<Answer, CallError> {
    client.post("/run", Bytes::from_static(b"{}"), SECOND, Connecting::Once).await
}

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\nx-embermesh-log-lines: 7\r\n\r\n{}";

#[tokio::test]
async fn a_connection_is_used_again_and_headers_are_read() {
    let server = serve(Does::Answers(OK));
    let client = client(&server.path());
    client.warm_up().await.unwrap();
    for _ in 0..20 {
        let answer = run(&client).await.unwrap();
        assert_eq!((answer.reply.status, answer.reply.log_lines, &answer.reply.body[..]), (200, Some(7), &b"{}"[..]));
        assert_eq!(answer.socket, None);
    }
    assert_eq!(server.connections.load(Ordering::SeqCst), 1);
}

/// Serves a connection as the SDK does. Each answer says how its run came.
async fn multiplexing(stream: impl embermesh_http::Stream + 'static) {
    let mut connection = embermesh_http::server::Connection::new(stream);
    while let Some(mut request) = connection.next_request().await {
        request.body.read_to_end(&mut Vec::new(), u64::MAX).await.unwrap();
        let is_offer = request.headers.get(multiplex::HEADER).is_some();
        drop(request);
        let mut response = Response::new(http::StatusCode::OK, if is_offer { "offer" } else { "request" });
        if is_offer {
            response.headers.append(multiplex::HEADER, multiplex::VERSION);
        }
        if connection.respond(response).await && is_offer {
            let answer =
                |not_begun| multiplex::Answer { status: 200, log_lines: None, not_begun, body: "frame".into() };
            return multiplex::serve(connection, |body| std::future::ready(answer(body == "refused"))).await;
        }
    }
}

async fn came_as(client: &Client, path: &str, body: impl Into<Bytes>) -> Bytes {
    client.post(path, body.into(), 20 * SECOND, Connecting::Once).await.unwrap().reply.body
}

#[tokio::test]
async fn small_runs_share_the_connection_that_was_accepted_and_a_closed_one_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let (client, listener) = (client(&folder.path().join("s")), UnixListener::bind(folder.path().join("s")).unwrap());
    let (accepted, mut connections) = tokio::sync::mpsc::channel(8);
    tokio::spawn(async move {
        while accepted.send(tokio::spawn(multiplexing(listener.accept().await.unwrap().0))).await.is_ok() {}
    });
    let (small, large) = (&vec![0; multiplex::MAX_RUN_BYTES], &vec![0; multiplex::MAX_RUN_BYTES + 1]);
    let calls = [("/init", small, "request"), (RUN, small, "offer"), (RUN, small, "frame"), (RUN, large, "request")];
    for (path, body, how) in calls {
        assert_eq!(came_as(&client, path, body.clone()).await, how);
    }
    let refused = client.post(RUN, "refused".into(), 20 * SECOND, Connecting::Once).await;
    assert_matches!(refused, Err(CallError::NotBegun(_)));

    connections.recv().await.unwrap().abort();
    // A child process of another test can hold the socket open for a moment.
    let deadline = std::time::Instant::now() + 20 * SECOND;
    while !client.state.lock().multiplexed.as_ref().unwrap().is_broken() {
        assert!(std::time::Instant::now() < deadline, "a closed connection still counts as usable");
        tokio::task::yield_now().await;
    }
    assert_eq!([came_as(&client, RUN, "").await, came_as(&client, RUN, "").await], ["offer", "frame"]);
    client.redirect(Address::Unix(folder.path().join("s")));
    assert_eq!(came_as(&client, RUN, "").await, "offer");
    client.close();
    assert_eq!([came_as(&client, RUN, "").await, came_as(&client, RUN, "").await], ["offer", "offer"]);
}

#[tokio::test]
async fn a_container_on_tcp_gets_no_offer() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new(Address::Tcp(listener.local_addr().unwrap()), 1, LIMIT);
    tokio::spawn(async move { multiplexing(listener.accept().await.unwrap().0).await });
    assert_eq!(came_as(&client, RUN, "").await, "request");
}

#[tokio::test]
async fn idle_connections_are_bounded() {
    let server = serve(Does::Answers(OK));
    let client = client(&server.path());
    let calls = (0..10).map(|_| run(&client));
    for outcome in futures::future::join_all(calls).await {
        outcome.unwrap();
    }
    assert_eq!(client.state.lock().idle.len(), 2);
}

#[tokio::test]
async fn nobody_listening_is_not_sent_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let client = client(&folder.path().join("socket"));
    assert_matches!(run(&client).await, Err(CallError::NotSent(_)));
}

#[tokio::test]
async fn connecting_is_retried_until_somebody_listens() {
    let folder = tempfile::tempdir().unwrap();
    let client = client(&folder.path().join("socket"));
    let call = client.post("/run", Bytes::from_static(b"{}"), 5 * SECOND, Connecting::UntilTimeout);
    let mut call = pin!(call);
    assert!(tokio::time::timeout(4 * CONNECT_RETRY, call.as_mut()).await.is_err());
    let _server = serve_in(Does::Answers(OK), folder);
    assert_eq!(call.await.unwrap().reply.status, 200);
}

#[test]
fn being_out_of_files_says_nothing_against_a_container() {
    let error = |number: Errno| io::Error::from_raw_os_error(number as i32);
    assert!([Errno::EMFILE, Errno::ENFILE, Errno::EAGAIN].into_iter().all(|number| passes(&error(number))));
    assert!([Errno::ENOENT, Errno::ECONNREFUSED].into_iter().all(|number| !passes(&error(number))));
}

#[tokio::test]
async fn connecting_ends_with_the_timeout() {
    let folder = tempfile::tempdir().unwrap();
    let client = client(&folder.path().join("socket"));
    let short = Duration::from_millis(50);
    let outcome = client.post("/run", Bytes::new(), short, Connecting::UntilTimeout).await;
    assert_matches!(outcome, Err(CallError::Timeout(t)) if t == short);
}

#[tokio::test]
async fn a_run_that_found_no_connection_in_time_was_not_sent() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("socket");
    let listener = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None).unwrap();
    listener.bind(&socket2::SockAddr::unix(&path).unwrap()).unwrap();
    listener.listen(0).unwrap();
    let _takes_the_only_place = std::os::unix::net::UnixStream::connect(&path).unwrap();
    let outcome = client(&path).post("/run", Bytes::new(), Duration::from_millis(50), Connecting::Once).await;
    assert_matches!(outcome, Err(CallError::NotSent(_)));
}

#[tokio::test]
async fn a_request_that_was_read_and_not_answered_is_lost_and_not_sent_again() {
    let server = serve(Does::ClosesAfterReading);
    let client = client(&server.path());
    assert_matches!(run(&client).await, Err(CallError::Lost(_)));
    assert_eq!(server.requests.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn connections_that_closed_while_idle_are_not_used() {
    let server = serve(Does::ClosesUnread);
    let client = client(&server.path());
    let _ = client.warm_up().await;
    let deadline = std::time::Instant::now() + 5 * SECOND;
    while client.check_out().1.is_some() {
        assert!(std::time::Instant::now() < deadline, "a closed connection still counts as usable");
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_run_without_answer_times_out_and_its_connection_is_not_kept() {
    let server = serve(Does::Nothing);
    let client = client(&server.path());
    let short = Duration::from_millis(50);
    let outcome = client.post("/run", Bytes::from_static(b"{}"), short, Connecting::Once).await;
    assert_matches!(outcome, Err(CallError::Timeout(_)));
    assert!(client.state.lock().idle.is_empty());
}

#[tokio::test]
async fn an_abandoned_run_leaves_the_pool_clean() {
    let server = serve(Does::Nothing);
    let client = client(&server.path());
    client.warm_up().await.unwrap();
    {
        let mut call = pin!(run(&client));
        let deadline = std::time::Instant::now() + 5 * SECOND;
        while server.requests.load(Ordering::SeqCst) == 0 {
            assert!(std::time::Instant::now() < deadline, "the request never arrived");
            assert!(tokio::time::timeout(Duration::from_millis(1), call.as_mut()).await.is_err());
        }
    }
    assert!(client.state.lock().idle.is_empty());
}

#[tokio::test]
async fn an_answer_over_the_limit_is_refused_whether_its_length_is_told_or_not() {
    let told = "HTTP/1.1 200 OK\r\ncontent-length: 1001\r\n\r\n";
    let chunk =
        format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3e9\r\n{}\r\n0\r\n\r\n", "x".repeat(1001));
    for text in [told, Box::leak(chunk.into_boxed_str())] {
        let server = serve(Does::Answers(text));
        let client = client(&server.path());
        assert_matches!(run(&client).await, Err(CallError::TooLarge { limit: LIMIT }));
        assert!(client.state.lock().idle.is_empty());
    }
}

#[tokio::test]
async fn an_answer_that_is_not_http_is_lost() {
    let server = serve(Does::Answers("rubbish\r\n\r\n"));
    assert_matches!(run(&client(&server.path())).await, Err(CallError::Lost(_)));
}

#[tokio::test]
async fn a_redirected_client_calls_the_other_socket() {
    let first = serve(Does::Answers(OK));
    let second = serve(Does::Answers("HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\n\r\n"));
    let client = client(&first.path());
    assert_eq!(run(&client).await.unwrap().reply.status, 200);
    client.redirect(Address::Unix(second.path().to_owned()));
    assert_eq!(run(&client).await.unwrap().reply.status, 502);
    assert_eq!(first.requests.load(Ordering::SeqCst), 1);
}

/// Action code could replace its socket with a link into another container's folder.
#[tokio::test]
async fn a_link_in_the_place_of_a_socket_is_not_followed() {
    let folder = tempfile::tempdir().unwrap();
    let others = serve(Does::Answers(OK));
    let link = folder.path().join("socket");
    std::os::unix::fs::symlink(others.path(), &link).unwrap();
    let Err(CallError::NotSent(why)) = run(&client(&link)).await else { panic!("followed") };
    assert!(why.contains("no socket"), "{why}");
    assert_eq!(others.requests.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn a_path_too_long_for_a_socket_address_is_reached_through_its_folder() {
    let folder = tempfile::tempdir().unwrap();
    let deep = folder.path().join("d".repeat(100));
    std::fs::create_dir(&deep).unwrap();
    let short = std::env::temp_dir().join(format!("embermesh-http-{}", std::process::id()));
    std::os::unix::fs::symlink(&deep, &short).unwrap();
    let listener = UnixListener::bind(short.join("socket"));
    std::fs::remove_file(&short).unwrap();
    let listener = listener.unwrap();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        connection(stream, Does::Answers(OK), Arc::default()).await;
    });
    assert_eq!(run(&client(&deep.join("socket"))).await.unwrap().reply.status, 200);
}
