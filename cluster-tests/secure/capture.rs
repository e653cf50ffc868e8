//! Records all traffic on the test's own bridge with tcpdump.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use super::{Hosts, until};

pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;

pub(crate) struct Capture {
    tcpdump: Child,
    file: PathBuf,
}

/// A pcap file.
pub(crate) struct Recording(Vec<u8>);

impl Capture {
    pub(crate) fn start(hosts: &Hosts) -> Self {
        let file = hosts.place.file("bridge.pcap");
        let mut command = Command::new("tcpdump");
        command.args(["-n", "-i", "hub", "-B", "32768", "-U", "-w", "-"]).stdout(fs::File::create(&file).unwrap());
        let mut tcpdump = command.stderr(Stdio::piped()).spawn().expect("tcpdump is missing");
        assert!(
            BufReader::new(tcpdump.stderr.as_mut().unwrap()).lines().any(|line| line.unwrap().contains("listening"))
        );
        Self { tcpdump, file }
    }

    /// Ends with a mark in plaintext, which shows that the file is complete.
    pub(crate) fn finish(self, hosts: &Hosts) -> Recording {
        const MARK: &[u8] = b"the end of the capture";
        UdpSocket::bind("0.0.0.0:0").unwrap().send_to(MARK, (hosts.host(1).ip, 9)).unwrap();
        let read = || Recording(fs::read(&self.file).unwrap());
        until("the capture is complete", || read().shows(MARK));
        read()
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        self.tcpdump.kill().ok();
        self.tcpdump.wait().ok();
    }
}

impl Recording {
    pub(crate) fn shows(&self, bytes: impl AsRef<[u8]>) -> bool {
        self.0.windows(bytes.as_ref().len()).any(|window| window == bytes.as_ref())
    }

    /// The payloads that were sent to an IPv4 address, by sender.
    pub(crate) fn sent_to(&self, to: SocketAddr, protocol: u8) -> BTreeMap<SocketAddr, Vec<&[u8]>> {
        let (mut rest, mut sent) = (&self.0[24..], BTreeMap::<_, Vec<_>>::new());
        while let Some((head, tail)) = rest.split_at_checked(16)
            && let Some((frame, tail)) =
                tail.split_at_checked(u32::from_ne_bytes(head[8..12].try_into().unwrap()) as usize)
        {
            rest = tail;
            // An Ethernet frame with an IPv4 packet that has no options and is no fragment.
            if frame[12..15] != [8, 0, 0x45] || frame[23] != protocol || [frame[20] & 0x3f, frame[21]] != [0, 0] {
                continue;
            }
            let address = |ip: usize, port: usize| {
                let ip: [u8; 4] = frame[ip..ip + 4].try_into().unwrap();
                SocketAddr::from((ip, u16::from_be_bytes([frame[port], frame[port + 1]])))
            };
            let payload = &frame[34 + if protocol == UDP { 8 } else { usize::from(frame[46] >> 4) * 4 }..];
            if address(30, 36) == to && !payload.is_empty() {
                sent.entry(address(26, 34)).or_default().push(payload);
            }
        }
        sent
    }
}
