//! Workload for a user who leaves and returns: an admin gives that user VMs, and disables, enables and revokes them.
//! The other checks then show that those VMs still start, move and fail over.

use crate::tree_client::Client;
use crate::world::World;
use blixard::engine::Engine;
use blixard::engine::state::{Command, Principal, Subject, UserVerb, VmId};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub const LEAVER: &str = "lee";
const LEAVER_UID: u32 = 1_001;

pub struct UserClient {
    pub world: Arc<World>,
    pub node: usize,
    pub tree: Client,
    pub engine: Engine,
}

impl UserClient {
    /// Runs until the node stops.
    pub async fn run(self) {
        let _exists = self.tree.write("users/new", &format!("name={LEAVER} role=operator uid={LEAVER_UID}")).await;
        loop {
            let pause_ms = self.world.random().between(50, 300 * self.world.nodes as u64);
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            if !self.world.busy.load(Ordering::Relaxed) {
                continue;
            }
            let choice = self.world.random().below(100);
            match choice {
                0..10 => self.write_user_ctl("disable").await,
                10..20 => self.write_user_ctl("enable").await,
                20..25 => self.revoke_certificates().await,
                25..45 => self.give_vm().await,
                45..70 => self.check_visibility().await,
                70..75 => self.accept_risk().await,
                _ => self.use_own_vm().await,
            }
        }
    }

    async fn write_user_ctl(&self, verb: &str) {
        let _unknown_outcome = self.tree.write(&format!("users/{LEAVER}/ctl"), verb).await;
    }

    /// The tree would date it by the real clock, as certificates are.
    async fn revoke_certificates(&self) {
        let before_ms = self.world.hosts[self.node].wall_ms.load(Ordering::Relaxed);
        let command = Command::User { name: LEAVER.to_owned(), verb: UserVerb::RevokeCertificates { before_ms } };
        let _unknown_outcome = self.engine.submit(Principal::User("root".to_owned()), vec![command]).await;
    }

    async fn accept_risk(&self) {
        let Some(vm) = self.pick_vm(LEAVER) else { return };
        let is_accepted = self.world.random().percent(70);
        let command = Command::Risk { name: "unsaved".to_owned(), subject: Some(Subject::Vm(VmId(vm))), is_accepted };
        let _unknown_outcome = self.engine.submit(Principal::User(LEAVER.to_owned()), vec![command]).await;
    }

    fn pick_vm(&self, owner: &str) -> Option<u64> {
        let registers = self.world.history().registers();
        let state = self.world.reference().state.clone();
        let vms = state.vms.iter().filter(|vm| *vm.owner == *owner && !registers.contains(&vm.id.0));
        self.world.random().pick(&Vec::from_iter(vms.map(|vm| vm.id.0))).copied()
    }

    async fn give_vm(&self) {
        let Some(vm) = self.pick_vm("root") else { return };
        let _refused = self.tree.write(&format!("vms/{vm}/ctl"), &format!("set owner={LEAVER}")).await;
    }

    /// The file stays open for a while, and this node may lag, so some of these commands reach the log too late.
    async fn use_own_vm(&self) {
        let Some(vm) = self.pick_vm(LEAVER) else { return };
        let Ok(ctl) = self.tree.as_user(LEAVER_UID).open_for_writing(&format!("vms/{vm}/ctl")) else { return };
        let pause_ms = self.world.random().below(500);
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        let _refused = ctl.write("start").await;
    }

    /// After a barrier, no node shows a VM to a user who has been disabled all the while.
    async fn check_visibility(&self) {
        let Some(vm) = self.pick_vm(LEAVER) else { return };
        let Some(disabled_at) = self.world.reference().users.disabled_at else { return };
        if self.tree.sync().await.is_err() {
            return;
        }
        let status = self.tree.as_user(LEAVER_UID).read(&format!("vms/{vm}/status")).await;
        let is_still_disabled = self.world.reference().users.disabled_at == Some(disabled_at);
        if status.is_ok() && is_still_disabled {
            self.world.violation(format!("node {} shows vm {vm} to a user disabled at {disabled_at}", self.node + 1));
        }
    }
}
