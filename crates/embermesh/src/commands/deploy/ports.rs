//! Applies `--port`, `--host` and `--publish` to a service. Those that are not given stay as they are.

use embermesh_types::ports::{Endpoint, Port};
use embermesh_types::service::{Service, Workload};

use crate::commands::cli::deploy::{Host, Publication, ServiceArgs};
use crate::commands::compose::Offer;

/// Sets the ports of a service that has its stack and its workload.
pub(super) struct Ports<'a> {
    pub(super) service: &'a mut Service,
    /// Those of its Compose file.
    pub(super) offers: &'a [Offer],
}

impl Ports<'_> {
    /// The first is its main port.
    pub(super) fn set(&mut self, endpoints: &[Endpoint]) -> Result<(), String> {
        let mut endpoints = endpoints.iter().map(|it| self.resolved(it)).collect::<Result<Vec<_>, _>>()?.into_iter();
        let main = endpoints.next();
        self.service.port = main.as_ref().map(|main| main.port);
        if let Some((stack, member)) = self.service.stack.as_mut().zip(main.and_then(|main| main.member)) {
            std::sync::Arc::make_mut(stack).front = member;
        }
        self.service.ports.clear();
        let is_web = self.service.workload() == Workload::Http;
        endpoints.for_each(|at| self.further(at).web = is_web);
        Ok(())
    }

    /// Gives the other web ports of the Compose file their names. They may be a database's, so `--public` does not open them.
    pub(super) fn add_offered(&mut self) {
        let is_web = self.service.workload() == Workload::Http;
        for offer in self.offers.iter().filter(|offer| offer.is_published && !offer.is_local && offer.is_web == is_web)
        {
            let is_new = self.service.ports.iter().all(|port| port.at != offer.at);
            if is_new && !self.service.worker && self.service.main_endpoint().as_ref() != Some(&offer.at) {
                self.service.ports.push(Port { web: is_web, private: is_web, ..Port::new(offer.at.clone()) });
            }
        }
    }

    /// `old` has the settings so far.
    pub(super) fn expose(&mut self, given: &ServiceArgs, old: &Service) -> Result<(), String> {
        self.service.hosts.clear();
        for port in &mut self.service.ports {
            (port.hosts, port.published) = (Vec::new(), None);
        }
        let exists = |at: &Endpoint| self.service.check_endpoint(at).is_ok();
        let hosts: Vec<Host> = match given.host.is_empty() {
            true => {
                let of_main = old.hosts.iter().map(|name| Host { name: name.clone(), at: None });
                let further = old.ports.iter().filter(|port| exists(&port.at));
                of_main
                    .chain(further.flat_map(|port| {
                        port.hosts.iter().map(|name| Host { name: name.clone(), at: Some(port.at.clone()) })
                    }))
                    .collect()
            }
            false => given.host.iter().flatten().cloned().collect(),
        };
        let publications: Vec<Publication> = match given.publish.is_empty() {
            true => {
                let follows_main =
                    |at: &Endpoint| old.tcp && self.service.tcp && old.main_endpoint().as_ref() == Some(at);
                let carried = |(port, at): (u16, &Endpoint)| {
                    let at = if follows_main(at) { self.service.main_endpoint() } else { Some(at.clone()) };
                    Some(Publication { port, at: Some(at.filter(exists)?) })
                };
                old.published().filter_map(carried).collect()
            }
            false => given.publish.iter().flatten().cloned().collect(),
        };
        hosts.into_iter().try_for_each(|host| self.add_host(host))?;
        publications.into_iter().try_for_each(|publication| self.publish(publication))?;
        // An entry that only stood for a publication.
        let (main, is_tcp) = (self.service.main_endpoint(), self.service.tcp);
        self.service
            .ports
            .retain(|port| port.web || port.published.is_some() || is_tcp && main.as_ref() != Some(&port.at));
        self.service.ports.sort_by_key(|port| (port.at.clone(), port.published));
        Ok(())
    }

    fn add_host(&mut self, Host { name, at }: Host) -> Result<(), String> {
        match at
            .map(|at| self.resolved(&at))
            .transpose()?
            .filter(|at| self.service.main_endpoint().as_ref() != Some(at))
        {
            None => self.service.hosts.push(name),
            Some(at) => {
                let port = self.further(at);
                (port.web, port.private) = (true, false);
                port.hosts.push(name);
            }
        }
        Ok(())
    }

    fn publish(&mut self, Publication { port, at }: Publication) -> Result<(), String> {
        let as_in_file = self.offers.iter().find(|offer| offer.outside == Some(port)).map(|offer| offer.at.clone());
        let only_port = || self.service.main_endpoint().filter(|_| self.service.tcp && self.service.stack.is_none());
        let at = at.or(as_in_file).or_else(|| self.service.endpoint_at(port)).or_else(only_port);
        let at = self.resolved(&at.unwrap_or(Endpoint { member: None, port }))?;
        match self.further(at.clone()) {
            Port { published: free @ None, .. } => *free = Some(port),
            _ => self.service.ports.push(Port { published: Some(port), ..Port::new(at) }),
        }
        Ok(())
    }

    fn further(&mut self, at: Endpoint) -> &mut Port {
        let ports = &mut self.service.ports;
        match ports.iter().position(|port| port.at == at) {
            Some(known) => &mut ports[known],
            None => ports.push_mut(Port::new(at)),
        }
    }

    /// In a stack, a port needs no member if only one can be meant.
    fn resolved(&self, endpoint: &Endpoint) -> Result<Endpoint, String> {
        let mut resolved = endpoint.clone();
        if let Some(stack) = self.service.stack.as_ref().filter(|_| endpoint.member.is_none()) {
            let offers = |name: &&String| {
                self.offers.iter().any(|it| it.at.port == endpoint.port && it.at.member.as_ref() == Some(name))
            };
            if let [only] =
                Vec::from_iter(stack.members.keys().filter(|name| stack.members.len() == 1 || offers(name)))[..]
            {
                resolved.member = Some(only.clone());
            }
        }
        self.service.check_endpoint(&resolved).map(|()| resolved)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    #[command(arg = clap::arg!(--kind <KIND>), arg = clap::arg!(--main <MAIN>))]
    struct Line {
        #[command(flatten)]
        given: ServiceArgs,
    }

    fn after(old: &Service, options: &str) -> Service {
        let given = Line::parse_from(["deploy"].into_iter().chain(options.split_whitespace())).given;
        let mut service = old.clone();
        let mut ports = Ports { service: &mut service, offers: &[] };
        if !given.port.is_empty() {
            ports.set(&Vec::from_iter(given.port.iter().flatten().cloned())).unwrap();
        }
        ports.expose(&given, old).unwrap();
        service
    }

    fn shown(service: &Service) -> String {
        Vec::from_iter(service.ports.iter().map(Port::to_string)).join("; ")
    }

    #[test]
    fn further_ports_hosts_and_publications_stay_until_their_options_are_given_again() {
        let first = after(&Service::default(), "--port 80,9000 --host a.test,b.test=9000 --publish 2222:22");
        assert_eq!((first.port, &first.hosts[..]), (Some(80), &["a.test".to_owned()][..]));
        assert_eq!(shown(&first), "22 (published as 2222); 9000 (web, b.test)");
        assert_eq!(after(&first, ""), first);
        assert_eq!(shown(&after(&first, "--publish none --host none")), "9000 (web)");
        assert_eq!(shown(&after(&first, "--port 80 --host none")), "22 (published as 2222)");
    }

    #[test]
    fn the_published_port_of_a_tcp_service_follows_its_main_port() {
        let first = after(&Service { tcp: true, ..Service::default() }, "--port 5432 --publish 15432");
        assert_eq!(shown(&after(&first, "--port 5433")), "5433 (published as 15432)");
        assert_eq!(shown(&after(&first, "--publish none")), "");
    }
}
