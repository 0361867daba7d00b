//! Workload for queues: sets limits and weights, pauses, purges and deletes queues, overloads them, and creates
//! schedules.

use crate::job_client::submit_sleep;
use crate::random::Random;
use crate::tree_client::{ANN, Client};
use crate::world::World;
use blixard::engine::state::Job;
use blixard::text::time::rfc3339;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Queues with limits.
const LIMITED: &[&str] = &["ci", "batch"];
/// Queues with a weight and no limits.
const SHARED: &[&str] = &["left", "right"];
/// The most schedules at a time. More would slow the simulation without adding coverage.
const SCHEDULES_MAX: usize = 2;

/// A random queue name, possibly the default queue.
pub fn random_queue(random: &mut Random) -> &'static str {
    random.pick(&["ci", "ci", "batch", "left", "right", "default"]).copied().unwrap_or("default")
}

/// A client for a random user.
pub fn random_user(world: &World, tree: &Client) -> Client {
    if world.random().percent(40) { tree.as_user(ANN) } else { tree.clone() }
}

fn has_schedule(job: &&Arc<Job>) -> bool {
    job.spec.schedule.is_some() && !job.state.is_final()
}

pub struct QueueClient {
    pub world: Arc<World>,
    pub tree: Client,
}

impl QueueClient {
    /// Runs until the node stops.
    pub async fn run(self) {
        loop {
            let pause = self.world.random().between(200, 1_500 * self.world.nodes as u64);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            if !self.world.busy.load(Ordering::Relaxed) {
                continue;
            }
            let choice = self.world.random().below(100);
            match choice {
                0..30 => self.set_limits().await,
                30..55 => self.send_verb().await,
                55..73 => self.burst().await,
                73..80 => self.compete_by_weight().await,
                80..85 => self.compete_for_node().await,
                _ => self.change_schedules().await,
            }
        }
    }

    async fn write(&self, queue: &str, text: &str) {
        // If the write fails, the queue may not exist yet: create it.
        if self.tree.write(&format!("jobs/queues/{queue}/ctl"), text).await.is_err() {
            let changes = text.strip_prefix("set").unwrap_or_default();
            let _ = self.tree.write("jobs/queues/new", &format!("name={queue}{changes}")).await;
        }
    }

    /// Sets, clears or keeps each limit at random.
    async fn set_limits(&self) {
        let (queue, text) = {
            let mut random = self.world.random();
            let mut text = "set".to_owned();
            for (key, max) in [("running-max", 4), ("per-user-max", 3), ("per-second", 3)] {
                let limit = random.between(1, max);
                match random.below(3) {
                    0 => text += &format!(" {key}=none"),
                    1 => text += &format!(" {key}={limit}"),
                    _ => {}
                }
            }
            text += &format!(" weight={} waiting-max={}", 1 << random.below(5), random.between(2, 12));
            (random.pick(LIMITED).copied().unwrap_or_default(), text)
        };
        self.write(queue, &text).await;
    }

    async fn send_verb(&self) {
        let (queue, verb) = {
            let mut random = self.world.random();
            let verbs = ["pause", "pause", "resume", "resume", "resume", "purge", "retry", "retry", "delete"];
            (random_queue(&mut random), random.pick(&verbs).copied().unwrap_or_default())
        };
        self.write(queue, verb).await;
    }

    /// Submits more jobs at once than a queue may start.
    async fn burst(&self) {
        let queue = self.world.random().pick(LIMITED).copied().unwrap_or_default();
        for _ in 0..6 {
            let tree = random_user(&self.world, &self.tree);
            submit_sleep(&self.world, &tree, 3_000, &format!("queue={queue} cpus=1 memory=16M disk=1M keep=5s")).await;
        }
    }

    /// Submits more jobs than fit to two queues, all due at the same time, so that the weights decide the order.
    async fn compete_by_weight(&self) {
        let weights = {
            let mut random = self.world.random();
            [1 << random.below(2), 1 << random.between(2, 5)]
        };
        for (queue, weight) in SHARED.iter().zip(weights) {
            self.write(queue, &format!("set weight={weight}")).await;
        }
        let at = rfc3339(self.world.reference().state.now().millis() + 6_000);
        for index in 0..6 * self.world.nodes {
            let queue = SHARED[index % 2];
            let attrs = format!("queue={queue} at={at} cpus=1 memory=16M disk=1M keep=5s");
            submit_sleep(&self.world, &self.tree, 2_000, &attrs).await;
        }
    }

    /// Makes two queues compete for a node that fits one job at a time, while a third queue starts jobs on another
    /// node.
    async fn compete_for_node(&self) {
        let (here, elsewhere) = {
            let mut random = self.world.random();
            let here = random.index(self.world.nodes);
            (self.world.name_of(here), self.world.name_of((here + 1) % self.world.nodes))
        };
        for queue in SHARED {
            self.write(queue, "set weight=1").await;
        }
        let at = rfc3339(self.world.reference().state.now().millis() + 6_000);
        for index in 0..28 {
            let (queue, node) = if index % 2 == 0 { (SHARED[index / 2 % 2], &here) } else { ("default", &elsewhere) };
            // More than half of a node's memory.
            let attrs = format!("queue={queue} at={at} node={node} cpus=1 memory=1100M disk=1M keep=5s");
            submit_sleep(&self.world, &self.tree, 700, &attrs).await;
        }
    }

    /// Creates or cancels a schedule.
    async fn change_schedules(&self) {
        let scheduled: Vec<u64> =
            self.world.reference().state.jobs.iter().filter(has_schedule).map(|job| job.id.0).collect();
        if scheduled.len() >= SCHEDULES_MAX {
            let Some(job) = self.world.random().pick(&scheduled).copied() else { return };
            let _ = self.tree.write(&format!("jobs/{job}/ctl"), "cancel").await;
            return;
        }
        let (max_ms, attrs) = schedule(&mut self.world.random());
        let tree = random_user(&self.world, &self.tree);
        submit_sleep(&self.world, &tree, max_ms, &format!("{attrs} cpus=1 memory=16M disk=1M keep=5s")).await;
    }
}

/// Returns the longest duration of a run in milliseconds, and the attributes of a random schedule.
fn schedule(random: &mut Random) -> (u64, String) {
    let missed = random.pick(&["skip", "once", "all"]).copied().unwrap_or_default();
    let overlap = random.pick(&["no", "no", "yes"]).copied().unwrap_or_default();
    // A majority of the clocks may jump hours ahead. All missed runs then start together, and must finish within the
    // settling time.
    let is_many = missed == "all" && overlap == "yes";
    let max_ms = if is_many { 800 } else { 4_000 };
    let every = match random.below(4) {
        0 => "'* * * * *'".to_owned(),
        1 => "'*/2 * * * * Europe/Berlin'".to_owned(),
        _ if is_many => "5s".to_owned(),
        _ => format!("{}s", random.between(1, 5)),
    };
    let queue = if is_many { "default" } else { random_queue(random) };
    (max_ms, format!("every={every} missed={missed} overlap={overlap} queue={queue}"))
}
