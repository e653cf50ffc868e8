//! Servers with a real capacity, on hosts with processors. A request needs an amount of work, and gets on at a speed that
//! depends on the others.

use std::collections::BTreeMap;

use embermesh_core::Micros;
use embermesh_core::pressure::ProcessorUse;

use super::busy::App;

/// A host and the number of a container there.
pub(super) type ServerId = (usize, u64);

/// `T` stands for a request.
pub(super) struct Servers<T> {
    app: App,
    now: Micros,
    servers: BTreeMap<ServerId, Server<T>>,
}

struct Server<T> {
    /// In order of arrival, each with the work that is left. The first ones have the workers.
    requests: Vec<(f64, T)>,
    slowdown: f64,
    speed: f64,
    processor_us: f64,
}

impl<T> Servers<T> {
    pub(super) fn new(app: App) -> Self {
        Self { app, now: 0, servers: BTreeMap::new() }
    }

    pub(super) fn crowd(&self, id: ServerId) -> usize {
        self.servers.get(&id).map_or(0, |server| server.requests.len())
    }

    pub(super) fn begin(&mut self, now: Micros, id: ServerId, work_us: Micros, request: T) {
        self.advance(now);
        let slowdown = if self.servers.is_empty() { self.app.first_slowdown } else { 1.0 };
        let server =
            self.servers.entry(id).or_insert(Server { requests: Vec::new(), slowdown, speed: 0.0, processor_us: 0.0 });
        server.requests.push((work_us as f64 * server.slowdown, request));
        self.share_out();
    }

    pub(super) fn next_end(&self) -> Micros {
        self.next().map_or(Micros::MAX, |(at, ..)| at)
    }

    /// Goes on to [`Self::next_end`], and returns that request.
    pub(super) fn end_next(&mut self) -> Option<T> {
        let (at, id, place) = self.next()?;
        self.advance(at);
        let (_, request) = self.servers.get_mut(&id)?.requests.remove(place);
        self.share_out();
        Some(request)
    }

    /// The use of a host in the `period_us` since the last call.
    pub(super) fn measure(&mut self, now: Micros, host: usize, period_us: Micros) -> ProcessorUse {
        self.advance(now);
        let percent = |server: &mut Server<T>| {
            (100.0 * std::mem::take(&mut server.processor_us) / period_us as f64).round() as u32
        };
        let own = self.servers.range_mut((host, 0)..(host + 1, 0));
        let containers = Vec::from_iter(own.map(|((_, number), server)| (*number, percent(server))));
        let available_percent = (100.0 * self.app.cores[host]) as u32;
        let busy_percent = 100 * containers.iter().map(|(_, percent)| percent).sum::<u32>() / available_percent;
        ProcessorUse { busy_percent, available_percent, containers }
    }

    fn next(&self) -> Option<(Micros, ServerId, usize)> {
        let ends = self.servers.iter().flat_map(|(id, server)| {
            let working = server.requests.iter().take(self.app.workers).enumerate();
            working.map(|(place, (left_us, _))| (self.now + (left_us / server.speed).ceil() as u64, *id, place))
        });
        ends.min()
    }

    fn advance(&mut self, now: Micros) {
        let passed_us = (now - std::mem::replace(&mut self.now, now)) as f64;
        for server in self.servers.values_mut() {
            for (left_us, _) in server.requests.iter_mut().take(self.app.workers) {
                *left_us -= passed_us * server.speed;
                server.processor_us += if self.app.computes { passed_us * server.speed } else { 0.0 };
            }
        }
    }

    /// A server computes in one thread, and the busy ones of a host share its processors equally.
    fn share_out(&mut self) {
        let working = |server: &Server<T>| server.requests.len().min(self.app.workers) as f64;
        let in_database: f64 = self.servers.values().map(working).sum();
        let mut busy = self.app.cores.map(|_| 0.0);
        self.servers.iter().for_each(|((host, _), server)| busy[*host] += working(server).min(1.0));
        for ((host, _), server) in &mut self.servers {
            server.speed = if self.app.computes {
                (self.app.cores[*host] / busy[*host]).min(1.0) / working(server)
            } else {
                (self.app.database / in_database).min(1.0)
            };
        }
    }
}
