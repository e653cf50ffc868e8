//! Services: ordinary HTTP servers behind the ingress of every node.

mod access;
mod acme;
mod backups;
mod certificates;
mod databases;
mod deploying;
mod down;
pub(crate) mod exec;
mod failover;
mod growth;
mod healing;
mod ingress;
mod load;
mod local_data;
mod moves;
mod networks;
mod programs;
mod releases;
mod reports;
mod requests;
mod restarts;
mod schedules;
pub(crate) mod siblings;
mod sign_in;
mod sleep;
mod snapshots;
mod spread;
mod stops;
mod streams;
mod switches;
pub(crate) mod tcp;
mod visitors;
mod volumes;
mod work;
mod workers;

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use serde_json::Value;

use crate::support::user::User;
use crate::support::{Mesh, Plan, SOON};

pub(crate) const SERVER: &str = include_str!("server.py");
const DEPLOY: &str = "embermesh deploy web --run 'exec python3 server.py'";
const HOST: &str = "web.guest.localhost";

/// A mesh whose nodes have an ingress, and a user who has `server.py` in the folder `web`.
pub(crate) struct Site {
    pub(crate) mesh: Mesh,
    user: User,
}

impl Site {
    #[track_caller]
    pub(crate) fn start(plan: Plan) -> Self {
        Self::of(plan.arg("--ingress=127.0.0.1:0").start())
    }

    fn of(mesh: Mesh) -> Self {
        let user = User::of(&mesh);
        user.saves("web/server.py", SERVER);
        Self { mesh, user }
    }

    /// Deploys the service `web` at the first node, and returns what the command printed.
    #[track_caller]
    pub(crate) fn deploy(&self, options: &str) -> String {
        let said = self.user.types(0, &format!("{DEPLOY} {options}"));
        self.mesh.await_action("web");
        said
    }

    fn ingress(&self, node: usize) -> SocketAddr {
        self.mesh[node].status()["ingress_addr"].as_str().unwrap().parse().unwrap()
    }

    /// Calls `web` with curl, which has to exit with `code`. The path comes first in `arguments`.
    #[track_caller]
    pub(crate) fn curl(&self, node: usize, code: i32, arguments: &str) -> String {
        let at = self.ingress(node);
        self.user.types(code, &format!("curl -sSg --path-as-is -m 60 --connect-to ::{at} http://{HOST}{arguments}"))
    }

    /// What the server says about such a request.
    #[track_caller]
    pub(crate) fn about(&self, node: usize, arguments: &str) -> Value {
        let said = self.curl(node, 0, arguments);
        serde_json::from_str(&said).expect(&said)
    }

    /// Sends the text on a new connection.
    fn send(&self, node: usize, text: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.ingress(node)).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        stream.write_all(text.as_bytes()).unwrap();
        stream
    }
}

/// Reads up to the first `end`, and no further.
#[track_caller]
fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let (mut read, mut byte) = (String::new(), [0]);
    while !read.ends_with(end) {
        stream.read_exact(&mut byte).expect(&read);
        read.push(byte[0].into());
    }
    read
}
