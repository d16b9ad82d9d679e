//! `PATCH /config` and `PUT /config`.

use quorate_api::convert;
use quorate_domain::state::ClusterSpec;
use quorate_http::HttpResponse;
use quorate_http::patroni_write::{ConfigPatch, config_response, reply};
use quorate_pb::v1;
use tonic::Status;

use super::{Outcome, WriteSession, has_rule, refusal, request_id};

/// Number of times that a patch is applied again after a concurrent change.
const CONFLICT_RETRIES: u32 = 5;

impl WriteSession {
    /// Changes the configuration and the pause, which are two commands. The pause changes first,
    /// after a dry run of the configuration, because it can be undone without side effects.
    pub(super) async fn configure(&self, patch: &ConfigPatch) -> Outcome {
        let paused_before = self.status().await?.paused;
        let pause = patch.apply(&self.read_spec().await?.1)?.pause;
        let pause = pause.filter(|pause| *pause != paused_before.is_some());
        if let Some(pause) = pause {
            self.update_spec(patch, true).await?;
            self.set_pause(pause.then_some(0)).await?;
        }
        if let Err(mut refusal) = self.update_spec(patch, false).await {
            let until = paused_before.as_ref().map(|paused| paused.until_unix_ms);
            if pause.is_some() && self.set_pause(until).await.is_err() {
                refusal.body += "\npause was changed and could not be changed back";
            }
            return Err(refusal);
        }
        let is_paused = pause.unwrap_or(paused_before.is_some());
        let (revision, spec) = self.read_spec().await?;
        self.await_cluster(|state| {
            state.spec_revision >= revision && state.paused.is_some() == is_paused
        })
        .await;
        Ok(config_response(&spec, is_paused))
    }

    /// Returns the current revision and its configuration.
    async fn read_spec(&self) -> Result<(u64, ClusterSpec), HttpResponse> {
        let request = v1::GetSpecRequest { cluster: self.cluster.to_string(), revision: 0 };
        let call = self.call(request, |mut api, r| async move { api.get_spec(r).await });
        let response = call.await.map_err(refusal)?;
        let view = self.view.get();
        // The local copy supplies the options that never change, which the API omits.
        let local = view.state.cluster(&self.cluster).ok_or_else(|| {
            reply(503, "the cluster configuration has not been received from a controller yet")
        })?;
        let spec = convert::spec_from(response.spec.unwrap_or_default(), &local.spec).map_err(
            |(field, value, problem)| reply(500, format!("{field} = {value} {problem}")),
        )?;
        Ok((response.revision, spec))
    }

    async fn update_spec(&self, patch: &ConfigPatch, dry_run: bool) -> Result<(), HttpResponse> {
        if !patch.changes_spec() {
            return Ok(());
        }
        let mut retries = 0;
        loop {
            let (expect_revision, current) = self.read_spec().await?;
            let new = patch.apply(&current)?;
            let timing = Some(convert::timing_update(&new.timing));
            let request = v1::UpdateSpecRequest {
                cluster: self.cluster.to_string(),
                expect_revision,
                spec: Some(v1::ClusterSpec { timing, ..convert::spec(&new.spec) }),
                dry_run,
                requested_by: self.by.clone(),
                ..Default::default()
            };
            match self.call(request, |mut api, r| async move { api.update_spec(r).await }).await {
                Ok(_) => break,
                Err(status) if has_rule(&status, "spec.current") && retries < CONFLICT_RETRIES => {
                    retries += 1;
                }
                Err(status) => return Err(spec_refusal(status)),
            }
        }
        Ok(())
    }

    /// Pauses the cluster until the given time (0 for indefinitely), or resumes it with `None`.
    async fn set_pause(&self, until: Option<u64>) -> Result<(), HttpResponse> {
        let (cluster, requested_by) = (self.cluster.to_string(), self.by.clone());
        let (request_id, expect_epoch) = (request_id()?, 0);
        let result = if let Some(until_unix_ms) = until {
            let request =
                v1::PauseRequest { cluster, until_unix_ms, requested_by, request_id, expect_epoch };
            self.call(request, |mut api, r| async move { api.pause(r).await }).await.map(drop)
        } else {
            let request = v1::ResumeRequest { cluster, requested_by, request_id, expect_epoch };
            self.call(request, |mut api, r| async move { api.resume(r).await }).await.map(drop)
        };
        result.map_err(refusal)
    }
}

/// Converts a refused configuration to a response that relates the API's option names to the keys
/// that the caller sent.
fn spec_refusal(status: Status) -> HttpResponse {
    let mut response = refusal(status);
    for (option, key) in [
        ("ttl_ms", "ttl"),
        ("renew_ms", "loop_wait"),
        ("suspect_ms", "retry_timeout"),
        ("write_quorum", "synchronous_node_count"),
        ("sync_lag_bytes_max", "maximum_lag_on_syncnode"),
    ] {
        // Match whole words: `slot_ttl_ms` is another option.
        let mut words = response.body.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        if words.any(|word| word == option) {
            response.body = format!("{}\n{option} is set by {key}", response.body);
        }
    }
    response
}
