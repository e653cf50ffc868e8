//! `deploy` of a Compose file, and its `--dry-run`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use embermesh_types::annotations::DEPLOYED_FROM;
use embermesh_types::bundle::BundleRef;
use embermesh_types::deploy_api::Deployed;
use embermesh_types::ports::Endpoint;
use embermesh_types::service::{Service, Workload};
use embermesh_types::stack::{Member, Stack, VOLUME_PATH};
use serde::Deserialize as _;
use serde_json::json;

use super::image::{self, Pull, Terms};
use super::origin::Origin;
use super::ports::Ports;
use super::service::{invalid, with_options};
use super::{Deployment, release, show, tell_losses};
use crate::commands::action::Before;
use crate::commands::cli::deploy::DeployArgs;
use crate::commands::cli::values::ActionName;
use crate::commands::compose::{Offer, Plan, Project, main_among};
use crate::commands::folder::unusable;
use crate::commands::output::{Output, table, visible};
use crate::commands::{CommandError, Exit, bundle, code};

/// A Compose file that has been read.
pub(super) struct Compose {
    project: Project,
    plan: Plan,
}

impl Compose {
    pub(super) async fn read(args: &DeployArgs, output: &mut Output<'_>) -> Result<Self, CommandError> {
        let for_code =
            [("--watch", args.watch), ("--list", args.list), ("--install", args.install.is_some() || args.reinstall)];
        if let Some((option, _)) = for_code.iter().find(|(_, is_given)| *is_given) {
            return Err(CommandError::Usage(format!(
                "{option} is not for a Compose file: leave it out. --dry-run shows the plan"
            )));
        }
        let project = Project::open(args.file.as_ref(), &args.compose, &args.settings.env_file).await?;
        let plan = project.plan(output).await?;
        plan.notes.iter().for_each(|note| output.remark(&format!("note: {}", visible(note))));
        plan.left_behind().iter().for_each(|what| output.remark(&format!("note: not shipped: {}", visible(what))));
        Ok(Self { project, plan })
    }

    pub(super) fn name(&self) -> Result<ActionName, CommandError> {
        self.plan.name.parse().map_err(|why| CommandError::Usage(format!("{why}; give --name")))
    }

    pub(super) fn check(&self) -> Result<(), CommandError> {
        if self.plan.refusals.is_empty() {
            return Ok(());
        }
        let refusals = String::from_iter(self.plan.refusals.iter().map(|refusal| format!("\n  {}", visible(refusal))));
        Err(CommandError::Input(format!(
            "these keys of the Compose file are refused, so nothing was changed:{refusals}"
        )))
    }

    /// `origin` has the values of `--port` and `--worker`, now or earlier.
    fn service(
        &self,
        args: &DeployArgs,
        stack: Stack,
        origin: &Origin,
        old: &Service,
    ) -> Result<Service, CommandError> {
        let typed = &origin.ports;
        let (given, offers) = (&args.service, &self.plan.offers[..]);
        let mut old = old.clone();
        old.volume.get_or_insert_default().paths = vec![VOLUME_PATH.to_owned()];
        let mut service = Service { run: given.run.clone(), image_run: None, ..with_options(given, &old)? };
        let guess = guess_main(offers, &old).filter(|_| !origin.worker);
        if let Some(guess) =
            guess.filter(|it| typed.is_empty() && service.public && old.main_endpoint().as_ref() != Some(&it.at))
            && (guess.is_of_helper || old.main_endpoint().is_some_and(|old| old.member != guess.at.member))
        {
            return Err(CommandError::Usage(format!(
                "this would make {} public, which may not be the app: name the app's port with --port MEMBER:PORT",
                guess.at
            )));
        }
        let main = typed.first().or(guess.map(|offer| &offer.at));
        let is_tcp = match typed.first() {
            _ if given.port.is_empty() && main.is_some() && main == old.main_endpoint().as_ref() => old.tcp,
            Some(_) if given.port.is_empty() => old.tcp,
            Some(typed) => offers.iter().any(|it| !it.is_web && it.at.port == typed.port),
            None => guess.is_some_and(|offer| !offer.is_web),
        };
        service.worker = given.worker.unwrap_or(main.is_none());
        service.tcp = given.tcp.unwrap_or(is_tcp && !service.worker);
        let front = stack.order().concat().last().map(|name| (*name).to_owned()).unwrap_or_default();
        service.stack = Some(Arc::new(Stack { front, ..stack }));
        let mut ports = Ports { service: &mut service, offers };
        ports.set(&Vec::from_iter(main.into_iter().chain(typed.iter().skip(1)).cloned())).map_err(invalid)?;
        ports.add_offered();
        ports.expose(given, &old).map_err(invalid)?;
        service.check().map_err(invalid)?;
        Ok(service)
    }

    /// Those of the `earlier` deployment hold until others are given, and its ports as long as their members are there.
    fn typed_options(&self, args: &DeployArgs, earlier: Origin) -> Origin {
        let given = &args.service;
        let worker = given.worker.unwrap_or(earlier.worker && given.port.is_empty());
        let mut ports = earlier.ports;
        ports.retain(|at| at.member.as_ref().is_none_or(|member| self.plan.stack.members.contains_key(member)));
        if !given.port.is_empty() || worker {
            ports = given.port.iter().flatten().cloned().collect();
        }
        Origin { worker, ports, ..Origin::default() }
    }

    /// Before its files are uploaded.
    fn planned_service(&self, args: &DeployArgs, origin: &Origin, old: &Service) -> Result<Service, CommandError> {
        self.service(args, Stack { files: Some(BundleRef::default()), ..self.plan.stack.clone() }, origin, old)
    }

    /// Each port of the file or of an option, with who reaches it.
    fn port_rows(&self, service: &Service, name: &ActionName) -> Vec<Vec<String>> {
        let (name, main) = (&name.name, service.main_endpoint());
        let offered = self.plan.offers.iter().filter(|offer| offer.is_published).map(|offer| &offer.at);
        let row = |at: &Endpoint| {
            let mut ways = Vec::new();
            match service.workload() {
                _ if main.as_ref() != Some(at) => {}
                Workload::Http => ways
                    .extend([format!("web, at {name}.NAMESPACE.localhost")].into_iter().chain(service.hosts.clone())),
                _ => ways.push(format!("TCP, at {name}.internal")),
            }
            for port in service.ports.iter().filter(|port| port.at == *at) {
                let key = if port.private { " with a key" } else { "" };
                ways.extend(port.web.then(|| format!("web{key}, at {}.{name}.NAMESPACE.localhost", at.label())));
                ways.extend(
                    port.hosts.iter().cloned().chain(port.published.map(|port| format!("public TCP port {port}"))),
                );
            }
            if ways.is_empty() {
                ways.push("not published; `embermesh forward` reaches it, and --publish opens it".to_owned());
            }
            vec![at.to_string(), ways.join("; ")]
        };
        BTreeSet::from_iter(main.iter().chain(offered).chain(service.ports.iter().map(|port| &port.at)))
            .into_iter()
            .map(row)
            .collect()
    }
}

pub(in crate::commands) async fn show_plan(args: &DeployArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    if !args.names_compose_file() {
        return Err(CommandError::Usage(format!(
            "--dry-run is for a Compose file, and `{}` is none: --list shows a folder's files",
            args.file
        )));
    }
    let compose = Compose::read(args, output).await?;
    let (plan, name) = (&compose.plan, args.name.clone().map_or_else(|| compose.name(), Ok)?);
    let service = compose.planned_service(args, &compose.typed_options(args, Origin::default()), &Service::default());
    let ports = service.as_ref().map(|service| compose.port_rows(service, &name)).unwrap_or_default();
    let (members, data) = (plan.member_rows(), plan.data_rows());
    let json =
        json!({"name": name.to_string(), "members": members, "data": data, "ports": ports, "refused": plan.refusals});
    output.answer(json.to_string().as_bytes(), || {
        let mut tables =
            vec![table(&["MEMBER", "IMAGE", "AFTER", "RESTART", "VARIABLES"], members), table(&["DATA", "IS"], data)];
        tables.extend((!ports.is_empty()).then(|| table(&["PORT", "IS"], ports)));
        format!("stack {name}\n\n{}", tables.join("\n\n"))
    })?;
    compose.check()?;
    tell_of_no_port(&service?, output);
    Ok(Exit::Ok)
}

impl Deployment<'_> {
    pub(super) async fn deploy_stack(&self, compose: &Compose, output: &mut Output<'_>) -> Result<Exit, CommandError> {
        let before = self.settings.clone().base_on_present(self.client, &self.name).await?;
        // Building and uploading take long, so all that can be wrong is found first.
        self.check_replaced(compose, &before)?;
        self.tell_of_other_project(&before, output);
        let old = service_in(&before);
        compose.planned_service(self.args, &compose.typed_options(self.args, origin_in(&before)), &old)?;
        if !compose.plan.built.is_empty() {
            compose.project.build(&compose.plan.built).await?;
        }
        let mut present = Some(old.stack.clone().unwrap_or_default());
        // A second attempt is for a mesh that has lost pieces.
        bundle::resending(output, async |output| {
            let stack = Box::pin(self.upload_stack(&compose.plan, present.take().as_deref(), output)).await?;
            Box::pin(self.send_stack(compose, stack, output)).await
        })
        .await
    }

    /// What the `present` stack has is not sent again, nor a recent image. Without one, all is.
    async fn upload_stack(
        &self,
        plan: &Plan,
        present: Option<&Stack>,
        output: &mut Output<'_>,
    ) -> Result<Stack, CommandError> {
        let (mut stack, mut images) = (plan.stack.clone(), BTreeMap::new());
        let namespace = &self.name.namespace;
        let uploads =
            &Vec::from_iter(present.iter().flat_map(|it| it.uploads().cloned().chain(image::recent_uploads())));
        let is_only_here = |name: &String, image| plan.built.contains(name) || plan.pulls[image] == Pull::Never;
        for (name, member) in &mut stack.members {
            if self.args.no_upload && !is_only_here(name, &plan.stack.members[name].image) {
                continue;
            }
            if !images.contains_key(&member.image) {
                let terms = Terms { pull: plan.pulls[&member.image], uploads };
                let uploaded = image::upload(self.client, namespace, &member.image, terms, output).await?;
                images.insert(member.image.clone(), uploaded);
            }
            match &images[&member.image] {
                Some(image) => (member.upload, member.port) = (Some(image.upload.clone()), member.port.or(image.port)),
                None if is_only_here(name, &plan.stack.members[name].image) => {
                    return Err(CommandError::Input(format!(
                        "the image of member {name} was not uploaded, and no node can pull it: it is built here, or has \
                         `pull_policy: never`"
                    )));
                }
                None => {}
            }
        }
        image::note_uploads(stack.uploads());
        if let Some(present) = present.filter(|present| entries_of(present) == entries_of(&stack)) {
            stack.files.clone_from(&present.files);
        } else if let Some(files) = plan.pack_files().await.map_err(unusable)? {
            stack.files = Some(BundleRef { hash: files.upload(self.client, namespace, output).await?, bytes: 0 });
        }
        Ok(stack)
    }

    async fn send_stack(&self, compose: &Compose, stack: Stack, output: &mut Output<'_>) -> Result<Exit, CommandError> {
        let mut change = self.settings.clone();
        let before = change.base_on_present(self.client, &self.name).await?;
        self.check_replaced(compose, &before)?;
        let (old, typed) = (service_in(&before), compose.typed_options(self.args, origin_in(&before)));
        let service = compose.service(self.args, stack, &typed, &old)?;
        change.exec = Some(code::service_exec(json!(service), None, None)?);
        let project = self.project(&before).unwrap_or_default();
        change.metadata.annotate(DEPLOYED_FROM, &Origin { project, ..typed });
        let answer = release::with_output(self.send(&change, Duration::ZERO), self.client, &self.name, output).await?;
        let deployed = answer.parse::<Deployed>().ok();
        let is_changed = deployed.as_ref().is_some_and(|deployed| deployed.outcome != "unchanged");
        let shown = show(answer, self.client, None, output).await;
        tell_losses(self.client, &self.name, &before, deployed, output).await;
        if is_changed {
            self.tell_of_data(compose, &old, output);
            tell_of_no_port(&service, output);
        }
        shown
    }

    fn check_replaced(&self, compose: &Compose, before: &Before) -> Result<(), CommandError> {
        let name = &self.name;
        if before.exec.is_object() && !before.exec["service"]["stack"].is_object() && self.args.name.is_none() {
            return Err(CommandError::Conflict(format!(
                "the action {name} exists, and this would turn it into a stack, so nothing was changed. To run both, choose another \
                 name with --name. To replace it, add --name {name}"
            )));
        }
        if let Some(old) = service_in(before).stack.filter(|_| !self.args.force) {
            check_keeps_places(&old, &compose.plan.stack)?;
        }
        self.check_project(before)
    }

    fn tell_of_data(&self, compose: &Compose, old: &Service, output: &mut Output<'_>) {
        let places = |stack: &Stack| {
            BTreeSet::from_iter(
                stack.members.values().flat_map(|it| it.mounts.values()).filter_map(|mount| mount.kept.clone()),
            )
        };
        let Some(old) = &old.stack else {
            let (name, file) = (&self.name.name, &self.args.file);
            return output.remark(&visible(&format!(
                "note: no data has come from this machine. If Compose has run this project here, `embermesh volume fill \
                 {name} {file}` brings its data"
            )));
        };
        let (old, new) = (places(old), places(&compose.plan.stack));
        for place in old.difference(&new) {
            output.remark(&visible(&format!(
                "note: the file no longer mounts {place}; its data stays in the stack's volume"
            )));
        }
    }
}

/// A new member must not take the stack's name from the one that has it.
fn guess_main<'a>(offers: &'a [Offer], old: &Service) -> Option<&'a Offer> {
    let of_web = || offers.iter().filter(|offer| offer.is_web);
    let earlier = |old: Endpoint| {
        of_web().find(|it| it.at == old).or_else(|| main_among(of_web().filter(|it| it.at.member == old.member)))
    };
    old.main_endpoint().and_then(earlier).or_else(|| main_among(offers))
}

/// Refuses to give a member an empty folder where it has its data now.
fn check_keeps_places(old: &Stack, new: &Stack) -> Result<(), CommandError> {
    for (name, member) in &new.members {
        for (path, place) in member.mounts.iter().filter_map(|(path, mount)| Some((path, mount.kept.as_ref()?))) {
            let earlier = old.members.get(name).and_then(|old| old.mounts.get(path)?.kept.as_ref());
            if let Some(earlier) = earlier.filter(|earlier| *earlier != place) {
                return Err(CommandError::Conflict(visible(&format!(
                    "member {name} has {earlier} at {path}, and would get {place} in its place, without that data. Write the mount as \
 before, or give --force"
                ))));
            }
        }
    }
    Ok(())
}

fn entries_of(stack: &Stack) -> BTreeSet<&String> {
    stack.members.values().flat_map(Member::entries).collect()
}

fn service_in(before: &Before) -> Service {
    Service::deserialize(&before.exec["service"]).unwrap_or_default()
}

/// Only that of a stack counts.
fn origin_in(before: &Before) -> Origin {
    Origin::among(&before.annotations).filter(|_| service_in(before).stack.is_some()).unwrap_or_default()
}

fn tell_of_no_port(service: &Service, output: &mut Output<'_>) {
    if service.worker {
        output.remark("note: the stack has no port, so it runs as a worker; --port MEMBER:PORT gives it a URL");
    }
}
