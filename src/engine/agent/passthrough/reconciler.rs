//! Makes this host's devices follow the [`Plan`], and reports them. As the only task that attaches USB devices, it
//! cannot give one to two VMs at once.

use super::inventory;
use super::plan::{Plan, UsbPlug};
use super::usb::{self, AttachError};
use crate::HOST_RETRY_DELAY;
use crate::instances::Instances;
use blixard_engine::{Engine, report, until};
use blixard_engine_host::passthrough::vfio::HeldGroups;
use blixard_engine_host::passthrough::{DeviceWatch, PassthroughError, Root, off_thread};
use blixard_engine_state::hostdev::{HostDevice, HostdevProblem};
use blixard_engine_state::{Command, NodeId, VmId, VmReport};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// One device causes several events, and a loose cable many. Each pass may add an entry to the log.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// The host has no event for the end of a mount or of another use.
const USB_RETRY_DELAY: Duration = Duration::from_secs(5);
/// For each step. A driver can hang while it is unbound.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Reconciler {
    pub(super) engine: Engine,
    pub(super) node: NodeId,
    pub(super) instances: Instances,
    pub(super) groups: HeldGroups,
}

impl Reconciler {
    pub(super) async fn run(&self) -> Result<(), String> {
        let watch = DeviceWatch::open().map_err(|error| error.to_string())?;
        loop {
            let plan = self.plan();
            self.report_inventory().await?;
            let mut retry = Duration::MAX;
            if let Err(error) = self.follow_host(&plan).await {
                blixard_util::warn!(error, "cannot take or give back a device; retrying");
                retry = HOST_RETRY_DELAY;
            }
            for (&(vm, generation), plugs) in &plan.attached {
                if !self.attach(vm, generation, plugs).await {
                    retry = USB_RETRY_DELAY;
                }
            }
            tokio::select! {
                () = until(&self.engine, || self.plan() != plan) => {}
                () = sleep(retry) => {}
                () = watch.changed() => {
                    sleep(SETTLE_TIME).await;
                    watch.drain();
                }
            }
        }
    }

    fn plan(&self) -> Plan {
        Plan::of(&self.engine.state(), self.node)
    }

    async fn report_inventory(&self) -> Result<(), String> {
        let devices = in_time(off_thread(|| Ok(inventory::scan()))).await?;
        if self.engine.state().hostdevs.inventory(self.node) == devices {
            return Ok(());
        }
        let command = Command::report_host_devices(self.node, devices);
        report(&self.engine, &[command]).await.map_err(|refusal| refusal.message)
    }

    /// A device that fails does not hold up the others. Returns the last error.
    async fn follow_host(&self, plan: &Plan) -> Result<(), String> {
        // A VM's start may have taken a group since the plan was made, so the current state decides what is released.
        let (groups, engine, node) = (self.groups.clone(), self.engine.clone(), self.node);
        let mut result =
            in_time(off_thread(move || groups.release_except(|| Plan::of(&engine.state(), node).held))).await;
        for group in &plan.held {
            result = in_time(self.groups.hold(group.clone())).await.map(drop).and(result);
        }
        for wanted in plan.spare.clone() {
            let give_back =
                move || usb::matching(&wanted).iter().try_for_each(|found| found.give_back(&Root::of_host()));
            result = in_time(off_thread(give_back)).await.and(result);
        }
        result
    }

    /// Returns false if it must be repeated without waiting for an event.
    async fn attach(&self, vm: VmId, generation: u64, plugs: &[UsbPlug]) -> bool {
        // Its actor may not have adopted it yet.
        let Some(instance) = self.instances.get(vm) else { return false };
        let Some(hot_plug) = instance.hot_plug() else { return true };
        let naming = |device: &HostDevice| self.engine.state().hostdevs.naming(self.node, device).map(str::to_owned);
        let mut problems = Vec::new();
        let mut is_settled = true;
        for plug in plugs {
            let Ok(attached) = timeout(STEP_TIMEOUT, usb::attach(hot_plug, plug, naming)).await else { return false };
            if let Err(error) = attached {
                is_settled &= matches!(error, AttachError::Absent | AttachError::Ambiguous(_));
                problems.push(HostdevProblem { name: plug.name.clone(), reason: error.to_string() });
            }
        }
        if self.engine.state().vms.get(vm).is_none_or(|vm| vm.power.hostdev_problems() == problems) {
            return is_settled;
        }
        let command = Command::VmReport { vm, generation, report: VmReport::HostdevProblems(problems) };
        report(&self.engine, &[command]).await.is_ok() && is_settled
    }
}

async fn in_time<T>(step: impl Future<Output = Result<T, PassthroughError>>) -> Result<T, String> {
    match timeout(STEP_TIMEOUT, step).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_elapsed) => Err(format!("a driver has not answered within {}s", STEP_TIMEOUT.as_secs())),
    }
}
