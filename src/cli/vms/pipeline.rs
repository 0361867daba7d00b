//! Pipelining: several verbs are in flight at once, so that the cluster commits them together.

use blixard_client::internal::{CallFile, Reading};
use blixard_client::{Call, Cluster, Error, Vm, view};
use blixard_command::warnings;
use futures::future::join_all;
use futures::{StreamExt, stream};
use std::collections::{BTreeSet, VecDeque};

/// The verbs that await their commit at a time. Each takes an open file and a pending request. A node allows
/// 4,096 pending requests per connection and as many open files per user, but a guest has only 256 files.
pub(super) const IN_FLIGHT_MAX: usize = 64;

/// A VM, and what orders its verb among those of other VMs.
pub(super) struct Target {
    pub(super) vm: Vm,
    /// The same for its name and its number.
    pub(super) label: String,
    /// The labels of the VMs whose verbs must neither overtake its own nor be overtaken by it.
    pub(super) related: Vec<String>,
}

impl Target {
    pub(super) fn new(vm: Vm, status: &view::Vm) -> Target {
        // A database waits for its application only if that is stopping already.
        let related = status.spec.after().into_iter().map(str::to_owned).collect();
        Target { vm, label: status.label(), related }
    }

    /// Looks up the VMs that the user has named.
    pub(super) async fn named(client: &Cluster, names: &[String]) -> Vec<Target> {
        let look_up = async |name: &String| {
            let vm = client.vm(name);
            // One VM needs no order, and the verb reports a VM that cannot be read.
            let status = if names.len() > 1 { vm.find().await.unwrap_or_default() } else { None };
            match status {
                Some(status) => Target::new(vm, &status),
                None => Target { vm, label: name.clone(), related: Vec::new() },
            }
        };
        stream::iter(names).map(look_up).buffered(IN_FLIGHT_MAX).collect().await
    }

    fn is_related_to(&self, other: &Target) -> bool {
        self.label == other.label || self.related.contains(&other.label) || other.related.contains(&self.label)
    }
}

/// Puts each VM before those of its `after=`, and otherwise keeps the order.
pub(super) fn dependents_first(mut waiting: Vec<Target>) -> Vec<Target> {
    let mut ordered = Vec::new();
    while !waiting.is_empty() {
        let needed: BTreeSet<String> = waiting.iter().flat_map(|target| target.related.clone()).collect();
        let count_before = ordered.len();
        ordered.extend(waiting.extract_if(.., |target| !needed.contains(&target.label)));
        // VMs of different owners can name each other.
        if ordered.len() == count_before {
            ordered.append(&mut waiting);
        }
    }
    ordered
}

/// Puts each VM after those of its `after=`, and otherwise keeps the order.
pub(super) fn dependents_last(mut targets: Vec<Target>) -> Vec<Target> {
    targets.reverse();
    let mut ordered = dependents_first(targets);
    ordered.reverse();
    ordered
}

/// Sends each VM its line, a window at a time.
///
/// The writes leave in order, and a node commits them in that order unless one has to wait. 9P promises no order,
/// though, so related VMs never share a window.
pub(super) struct Pipeline {
    waiting: VecDeque<Order>,
    /// The unsent part of the window. None stands for a `call` file that could not be opened.
    window: VecDeque<(Order, Option<CallFile>)>,
    replies: VecDeque<Reply>,
}

/// A VM's line.
pub(super) struct Order {
    pub(super) target: Target,
    pub(super) line: String,
    pub(super) reading: Reading,
}

impl Order {
    fn into_reply(self, call: Result<Call, Error>) -> Reply {
        Reply { vm: self.target.vm, line: self.line, call }
    }
}

/// Whether the cluster has accepted a VM's line.
pub(super) struct Reply {
    pub(super) vm: Vm,
    pub(super) line: String,
    pub(super) call: Result<Call, Error>,
}

impl Pipeline {
    pub(super) fn new(orders: impl IntoIterator<Item = Order>) -> Pipeline {
        Pipeline { waiting: VecDeque::from_iter(orders), window: VecDeque::new(), replies: VecDeque::new() }
    }

    /// One reply for each line, in their order. Prints the warnings of a call that will not be awaited.
    pub(super) async fn next(&mut self) -> Option<Reply> {
        if self.replies.is_empty() {
            if self.window.is_empty() {
                self.open_window().await;
            }
            self.send_from_window().await;
        }
        let reply = self.replies.pop_front()?;
        if let Ok(call) = &reply.call {
            warnings::print(call);
        }
        Some(reply)
    }

    /// A name takes more round trips to open than a number, so all files are opened before the first write.
    async fn open_window(&mut self) {
        let mut orders: Vec<Order> = Vec::new();
        while orders.len() < IN_FLIGHT_MAX
            && let Some(next) = self.waiting.pop_front()
        {
            if orders.iter().any(|earlier| earlier.target.is_related_to(&next.target)) {
                self.waiting.push_front(next);
                break;
            }
            orders.push(next);
        }
        let opens = orders.into_iter().map(async |order| {
            let file = CallFile::open(&order.target.vm, order.reading).await.ok();
            (order, file)
        });
        self.window = join_all(opens).await.into();
    }

    /// Sends the lines before the first VM whose `call` file did not open, or else that VM's line.
    async fn send_from_window(&mut self) {
        let mut writes = Vec::new();
        while let Some((order, file)) = self.window.pop_front() {
            match file {
                Some(file) => writes.push(async move {
                    let call = file.write(&order.line).await;
                    order.into_reply(call)
                }),
                // The open may have failed only because the window held the user's last files, so it is repeated when
                // no other is in flight.
                None if writes.is_empty() => {
                    let call = order.target.vm.call_with(&order.line, order.reading).await;
                    self.replies.push_back(order.into_reply(call));
                    return;
                }
                None => {
                    self.window.push_front((order, None));
                    break;
                }
            }
        }
        self.replies.extend(join_all(writes).await);
    }
}
