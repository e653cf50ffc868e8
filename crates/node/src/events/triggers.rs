//! Triggers and their rules. A fire is answered once the activation of each active rule is in the journal.

use std::sync::Arc;

use embermesh_core::ActivationId;
use embermesh_host::blocking::aside_if_large;
use embermesh_store::annotations::Annotations;
use embermesh_store::{ActivationRecord, ActivationResponse, ActivationStatus};
use embermesh_types::action::KeyValue;
use embermesh_types::name::EntityName;
use futures::future::join_all;
use serde_json::json;

use super::{EventError, Events, Put};
use crate::actions::parameters;
use crate::actions::registry::entity::{Rule, Trigger};
use crate::actions::registry::{Change, Metadata, RuleChange};
use crate::actions::target::Target;
use crate::context::activation_id::hex;
use crate::invoke::invocation::{Call, InvokeError};
use crate::invoke::tick::Submitted;

/// What a fire has done with the trigger's active rules.
pub(crate) struct Fire {
    /// Of the rules that did not run.
    pub(super) errors: Vec<EventError>,
    /// The refused calls of a tick that have a retry or a handler.
    pub(super) followed: Vec<Submitted>,
}

type RuleRun = Result<(ActivationId, Submitted), EventError>;

impl Events {
    pub(crate) async fn put_rule(
        &self,
        rule: &EntityName,
        mut change: RuleChange,
        is_active: bool,
        put: Put,
    ) -> Result<Arc<Rule>, EventError> {
        let (Some(trigger), Some(action)) = (&change.trigger, &change.action) else {
            return Err(EventError::Invalid("rule requires a valid trigger and a valid action".to_owned()));
        };
        let found = self.actions.find::<Trigger>(&trigger.namespace, &trigger.name).await.ok();
        if found.is_none() && !put.is_import {
            return Err(EventError::Invalid(format!("trigger {trigger} does not exist")));
        }
        if !put.is_import {
            self.actions.check_borrowed(&rule.namespace, action)?;
        }
        if self.actions.find_action(&action.namespace, &action.name).await.is_none() && !put.is_import {
            return Err(EventError::Invalid(format!("action {action} does not exist")));
        }
        change.active_for = found.filter(|_| is_active).map(|trigger| trigger.born.clone());
        Ok(self.actions.put(&rule.namespace, &rule.name, Change::Rule(change), None, put.overwrite).await?.typed()?)
    }

    /// Enables or disables a rule, which keeps its version.
    pub(crate) async fn switch_rule(
        &self,
        EntityName { namespace, name }: &EntityName,
        is_active: bool,
    ) -> Result<Arc<Rule>, EventError> {
        self.actions.look_up_at_peers(namespace, name).await;
        let rule = self.actions.registry().get_as::<Rule>(namespace, name)?;
        let trigger = self.actions.find::<Trigger>(namespace, &rule.trigger.name).await;
        let active_for = if is_active { Some(trigger.map_err(|_| EventError::NoTrigger)?.born.clone()) } else { None };
        if rule.active_for == active_for {
            return Ok(rule);
        }
        let metadata = Metadata { version: Some(rule.version.clone()), ..Metadata::default() };
        let change = Change::Rule(RuleChange { metadata, active_for, ..RuleChange::default() });
        Ok(self.actions.put(namespace, name, change, None, true).await?.typed()?)
    }

    pub(crate) fn is_active(&self, rule: &Rule) -> bool {
        self.actions
            .registry()
            .get_as::<Trigger>(&rule.namespace, &rule.trigger.name)
            .is_ok_and(|trigger| rule.is_active_for(&trigger))
    }

    /// Fires a trigger with the parameters of `call` as the payload. Returns `None` if it has no active rule. It fails if
    /// none ran and a later try may succeed.
    pub(crate) async fn fire(
        &self,
        id: ActivationId,
        trigger: &Trigger,
        call: Call,
        headers: Option<KeyValue>,
    ) -> Result<Option<Fire>, EventError> {
        self.fire_rules(id, trigger, call, headers, false).await
    }

    pub(super) async fn fire_rules(
        &self,
        id: ActivationId,
        trigger: &Trigger,
        mut call: Call,
        headers: Option<KeyValue>,
        is_tick: bool,
    ) -> Result<Option<Fire>, EventError> {
        self.actions.tenants().admit_fire(&trigger.namespace).await.map_err(InvokeError::from)?;
        let rules = self.actions.registry().rules_of(&trigger.namespace, &trigger.name);
        if !rules.iter().any(|rule| rule.is_active_for(trigger)) {
            return Ok(None);
        }
        let mut record = self.record_of(id, trigger, &call);
        let defaults = trigger.parameters.iter().chain(&headers);
        let bytes = call.params.len() + parameters::bytes_of(defaults.clone());
        call.params =
            aside_if_large(bytes, || parameters::with_defaults(defaults, &call.params)).unwrap_or(call.params);
        let runs =
            join_all(Vec::from_iter(rules.iter().map(|rule| self.run_rule(trigger, rule, &call, is_tick)))).await;
        record.logs = rules.iter().zip(&runs).map(|(rule, run)| log_line(rule, run.as_ref())).collect();
        let has_run = runs.iter().flatten().any(Result::is_ok);
        let (mut errors, mut followed) = (Vec::new(), Vec::new());
        for run in runs.into_iter().flatten() {
            match run {
                Ok((_, submitted)) => followed.extend(submitted.watch.is_unadmitted.then_some(submitted)),
                Err(error) => errors.push(error),
            }
        }
        if let Some(at) = errors.iter().position(may_pass).filter(|_| !has_run) {
            return Err(errors.swap_remove(at));
        }
        self.invoker.store_unjournaled(record.into()).await;
        Ok(Some(Fire { errors, followed }))
    }

    /// Makes `call` a call of the action that a rule or a schedule names.
    pub(super) async fn address(&self, action: &EntityName, call: Call) -> Result<(Target, Call), EventError> {
        self.actions.check_borrowed(&call.namespace, action)?;
        let target = self.actions.resolve(&action.namespace, &action.name).await?;
        Ok((target, Call { name: action.called_by(&call.namespace), ..call }))
    }

    /// `None` for an inactive rule.
    async fn run_rule(&self, trigger: &Trigger, rule: &Rule, call: &Call, is_tick: bool) -> Option<RuleRun> {
        let id = rule.is_active_for(trigger).then(|| self.context.identity().new_activation_id())?;
        Some(match self.address(&rule.action, call.clone()).await {
            Ok((target, call)) => self
                .invoker
                .submit(id, target, call, is_tick)
                .await
                .map(|submitted| (id, submitted))
                .map_err(Into::into),
            Err(error) => Err(error),
        })
    }

    fn record_of(&self, id: ActivationId, trigger: &Trigger, call: &Call) -> ActivationRecord {
        ActivationRecord {
            activation_id: hex(id),
            namespace: trigger.namespace.clone(),
            name: trigger.name.clone(),
            cause: None,
            version: trigger.version.clone(),
            subject: call.subject.clone(),
            start_ms: self.context.wall_ms(),
            // OpenWhisk leaves both out, which its clients read as 0.
            end_ms: 0,
            duration_ms: 0,
            publish: false,
            logs: Vec::new(),
            annotations: Annotations::default(),
            response: ActivationResponse::new(ActivationStatus::Success, serde_json::from_slice(&call.params).ok()),
        }
    }
}

fn may_pass(error: &EventError) -> bool {
    matches!(error, EventError::Invoke(error) if !matches!(error, InvokeError::ProtectedParameter { .. } | InvokeError::Deleted { .. }))
}

fn log_line(rule: &Rule, run: Option<&RuleRun>) -> String {
    let EntityName { namespace, name } = &rule.action;
    let (rule, action) = (format!("{}/{}", rule.namespace, rule.name), format!("{namespace}/{name}"));
    let (status, key, text) = match run {
        Some(Ok((id, _))) => (0, "activationId", hex(*id)),
        Some(Err(error @ EventError::Invoke(InvokeError::Throttled(_) | InvokeError::QueueFull { .. }))) => {
            (1, "error", error.to_string())
        }
        Some(Err(error)) => (if may_pass(error) { 3 } else { 1 }, "error", error.to_string()),
        None => (1, "error", format!("Rule '{rule}' is inactive, action '{action}' was not activated.")),
    };
    json!({"rule": rule, "action": action, "statusCode": status, "success": status == 0, key: text}).to_string()
}
