//! [`LocalNode`] for this agent's node.

use crate::{Agent, AgentShared, leaks, metrics, stats};
use blixard_engine::local::host_metrics::HostMetrics;
use blixard_engine::local::usage::HostUsageRow;
use blixard_engine::local::{LocalNode, StatLines};
use blixard_engine_host::process;
use blixard_text::Refusal;
use futures::future::BoxFuture;

impl LocalNode for Agent {
    fn node_stats(&self) -> Result<StatLines, Refusal> {
        stats::of_host(&self.0.meters)
    }

    fn node_usage(&self) -> Vec<HostUsageRow> {
        self.0.usage.of_host()
    }

    fn metrics(&self) -> BoxFuture<'static, Result<HostMetrics, Refusal>> {
        Box::pin(metrics::sample(self.0.meters.clone(), self.0.gateway.clone()))
    }

    fn status(&self) -> Vec<(String, String)> {
        let shared = &self.0;
        let mut lines: Vec<(String, String)> = Vec::new();
        let mut line = |key: &str, value: String| lines.push((key.to_owned(), value));
        line("hypervisor", shared.capabilities().version.clone());
        line("accelerator", shared.capabilities().accelerator.clone());
        line("cgroups", shared.host.cgroups.describe());
        line("network", shared.host.net.describe());
        line("boot-id", process::boot_id().unwrap_or_default());
        line("images-directory", shared.options.images_dir.display().to_string());
        shared.guest_agent.path().into_iter().for_each(|path| line("guest-agent", path.display().to_string()));
        match shared.host.guest_uid_base {
            Some(base) => line("guest-uid", format!("{base} + number")),
            None => line("guest-uid", rustix::process::geteuid().as_raw().to_string()),
        }
        if let Some(offset) = *shared.meters.clock_offset.borrow() {
            line("clock-offset", offset.to_string());
            offset.warning().into_iter().for_each(|warning| line("warning", warning));
        }
        shared
            .network
            .warnings()
            .into_iter()
            .chain(shared.gateway.warning())
            .for_each(|warning| line("warning", warning));
        line("machines", shared.instances.count().to_string());
        shared.jobs.status().into_iter().for_each(|(key, value)| line(&key, value));
        let image_faults = shared.image_faults().clone();
        shared.capabilities().warnings.iter().for_each(|missing| line("missing", missing.clone()));
        for missing in &shared.host.missing {
            line("missing", format!("{missing} (detected at startup: restart this node after fixing it)"));
        }
        image_faults.into_iter().for_each(|fault| line("missing", fault));
        shared.images.warnings().into_iter().for_each(|warning| line("warning", warning));
        shared.guest_agent.warning().into_iter().for_each(|warning| line("missing", warning));
        for (resource, reason) in shared.leftovers.list() {
            line("leftover", format!("{resource}: {reason}"));
        }
        for (task, is_running) in shared.engine.tasks() {
            line("task", format!("engine/{task} {}", if is_running { "running" } else { "ended" }));
        }
        for task in shared.supervisor.upgrade().map(|s| s.status_lines()).unwrap_or_default() {
            line("task", task);
        }
        blixard_util::task::status_lines().into_iter().for_each(|task| line("task", task));
        lines
    }

    fn leaks(&self) -> BoxFuture<'static, Result<String, Refusal>> {
        let shared = self.0.clone();
        Box::pin(async move {
            let AgentShared { engine, host, hypervisor, options, records, volumes, .. } = &*shared;
            leaks::report(leaks::Sources { engine, host, hypervisor: &**hypervisor, options, records, volumes }).await
        })
    }

    fn invite(&self) -> Result<(String, [u8; 32]), Refusal> {
        (self.0.options.create_join_token)()
    }

    fn extend_lease(&self, length_ms: u64) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(self.0.lease.extend(&self.0.engine, self.0.options.node, length_ms))
    }

    fn set_log_filter(&self, directive: &str) -> Result<(), Refusal> {
        (self.0.options.set_log_filter)(directive)
    }
}
