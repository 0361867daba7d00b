//! The agent's part of an orderly shutdown, in cooperation with systemd.

use super::{QEMU, ServeError, logging};
use blixard_config::Config;
use blixard_engine_agent::{Agent, power_off_recorded_guests};
use blixard_engine_hypervisor::Qemu;
use blixard_fs::{Server, has_shares};
use blixard_util::host_shutdown::host_is_shutting_down;
use blixard_util::signals::ShutdownSignals;
use std::pin::pin;
use std::time::Duration;

/// The timeout for committing the node's shutdown, which is impossible without a quorum.
const ANNOUNCE_DOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// The time allowed for the node to stop after its guests have powered off.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// What is shutting down.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The guests run on.
    Daemon,
    Host,
}

/// The part of a shutdown that needs the whole node.
pub(super) async fn begin(agent: &Agent, server: &Server, signals: &mut ShutdownSignals) -> Scope {
    if !host_is_shutting_down().await {
        return Scope::Daemon;
    }
    extend_stop_timeout(blixard_engine_agent::HOST_SHUTDOWN_TIMEOUT + STOP_TIMEOUT);
    tokio::select! {
        () = agent.save_before_shutdown(has_shares(server)) => {}
        // A second signal skips the wait.
        () = signals.recv() => {}
    }
    Scope::Host
}

/// Commits the node's shutdown, powers off its guests if the host is shutting down too, and removes unused bridges.
pub(super) async fn shut_down(agent: &Agent, config: &Config, scope: Scope, signals: &mut ShutdownSignals) {
    let mut announcement = pin!(agent.report_down());
    let requested = tokio::time::timeout(ANNOUNCE_DOWN_TIMEOUT, &mut announcement).await;
    match &requested {
        Ok(Ok(())) => {}
        Ok(Err(refusal)) => blixard_util::warn!(%refusal, "the log refused this node's shutdown entry"),
        Err(_) => blixard_util::warn!("cannot record this node's shutdown: there is no quorum"),
    }
    if scope == Scope::Host {
        extend_stop_timeout(blixard_engine_agent::HOST_SHUTDOWN_TIMEOUT + STOP_TIMEOUT);
        let keep_announcing = async {
            if requested.is_err() {
                let _refused = announcement.await;
            }
            std::future::pending().await
        };
        tokio::select! {
            () = agent.power_off_guests() => {}
            // Keep trying to commit the shutdown: the lease is still being renewed, so more work could be placed here.
            () = keep_announcing => {}
            () = serve_egress(agent, config) => {}
            // A second signal skips the wait.
            () = signals.recv() => {}
        }
    }
    match tokio::time::timeout(ANNOUNCE_DOWN_TIMEOUT, agent.shut_down_network()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => blixard_util::warn!(%error, "cannot remove unused bridges"),
        Err(_) => blixard_util::warn!("cannot remove unused bridges: timed out"),
    }
}

/// The gateway's task has stopped, but a guest may need the names in its `egress=` for a last write. Never returns.
async fn serve_egress(agent: &Agent, config: &Config) {
    agent.adopt_gateways().await;
    // They are for visitors, whom this node no longer serves.
    drop(agent.take_inherited_listeners());
    if let Err(reason) = agent.run_gateway(&config.dns_upstream, None).await {
        blixard_util::warn!(reason, "guests cannot reach the names in their egress= while they power off");
    }
    std::future::pending().await
}

/// Powers off the node's guests. Its daemon must not be running.
pub fn power_off_guests(config: &Config) -> Result<(), ServeError> {
    logging::init(config)?;
    super::raise_descriptor_limit();
    let runtime = tokio::runtime::Runtime::new().map_err(|error| ServeError::Io("cannot create the runtime", error))?;
    let done = runtime.block_on(power_off_recorded_guests(&config.data_dir, &Qemu::new(QEMU)));
    done.map_err(|error| ServeError::Io("cannot list the guests", error))
}

/// Extends the unit's stop timeout, after which systemd would kill the process.
fn extend_stop_timeout(by: Duration) {
    let extension_us = u32::try_from(by.as_micros()).unwrap_or(u32::MAX);
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::ExtendTimeoutUsec(extension_us)]) {
        blixard_util::warn!(%error, "cannot ask systemd to extend the stop timeout");
    }
}
