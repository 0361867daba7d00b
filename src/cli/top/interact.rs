//! The interactive loop: draws, reads keys, and carries out what they ask for.

use super::feed::Feed;
use super::model::bindings::{self, Effect};
use super::model::keys::Decoder;
use super::model::view::{Message, Target, View};
use super::render;
use super::screen::Screen;
use crate::guest_access::OpenConsole;
use blixard_client::Cluster;
use blixard_client::internal::Reading;
use blixard_command::failure::{Failure, explained};
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, Stdin};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

/// The shortest time between two frames that no key has caused.
const FRAME_GAP: Duration = Duration::from_millis(40);
/// Ages are shown in seconds.
const CLOCK_TICK: Duration = Duration::from_secs(1);
/// The size of one read of standard input, in bytes.
const INPUT_BYTES: usize = 256;

/// The result of a request to the node.
enum Reply {
    Message(Message),
    Console(Box<OpenConsole>),
}

/// Returns when the user quits or the terminal closes.
pub(super) async fn run(feed: &Feed) -> Result<(), Failure> {
    let mut resized = signal(SignalKind::window_change()).map_err(Failure::Runtime)?;
    let has_colour = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let mut screen = Screen::open().map_err(Failure::Output)?;
    let (mut view, mut cluster, mut decoder) = (View::default(), feed.subscribe(), Decoder::default());
    // The console uses this reader too, because an abandoned read of another would swallow a key.
    let (mut stdin, mut input) = (tokio::io::stdin(), Vec::with_capacity(INPUT_BYTES));
    let mut requests: FuturesUnordered<LocalBoxFuture<'_, Result<Reply, Failure>>> = FuturesUnordered::new();
    loop {
        let context = render::Context { now: jiff::ZonedDateTime::now(), has_colour };
        let drawn = screen.draw(|frame| render::draw(frame, &cluster.borrow_and_update(), &mut view, &context));
        drawn.map_err(Failure::Output)?;
        feed.set_focus(view.focus());
        input.clear();
        tokio::select! {
            read = stdin.read_buf(&mut input) => if read.map_err(Failure::Input)? == 0 {
                return Ok(());
            },
            Some(reply) = requests.next() => view.message = Some(conclude(reply, &mut screen, &mut stdin).await?),
            _ = async { sleep(FRAME_GAP).await; cluster.changed().await } => {}
            _ = resized.recv() => {}
            () = sleep(CLOCK_TICK) => {}
        }
        for key in decoder.decode(&input) {
            let effect = bindings::press(&mut view, &cluster.borrow(), key);
            match effect {
                None => {}
                Some(Effect::Quit) => return Ok(()),
                Some(Effect::Suspend) => screen.suspend().map_err(Failure::Output)?,
                Some(Effect::Repaint) => screen.clear().map_err(Failure::Output)?,
                Some(Effect::Send(verb, vm)) => requests.push(send(feed, verb, vm).boxed_local()),
                Some(Effect::Console(vm)) if requests.is_empty() => requests.push(open_console(feed, vm).boxed_local()),
                Some(Effect::Console(_)) => {
                    view.message = Some(Message::Error("the node has not answered the last request yet".to_owned()));
                }
            }
        }
    }
}

/// The message for a reply. A console gets the terminal first.
async fn conclude(reply: Result<Reply, Failure>, screen: &mut Screen, stdin: &mut Stdin) -> Result<Message, Failure> {
    let message = match reply {
        Ok(Reply::Message(message)) => Ok(message),
        Ok(Reply::Console(console)) => {
            screen.lend(console.attach(stdin)).await.map_err(Failure::Output)?.map(Message::Note)
        }
        Err(failure) => Err(failure),
    };
    Ok(message.unwrap_or_else(|failure| Message::Error(failure.to_string())))
}

fn connected(feed: &Feed) -> Result<Rc<Cluster>, Failure> {
    feed.client().ok_or_else(|| Failure::Vm("not connected; nothing was sent".to_owned()))
}

async fn send(feed: &Feed, verb: &str, vm: Target) -> Result<Reply, Failure> {
    let client = connected(feed)?;
    // The name may have passed to another VM, but a number is never reused.
    let call = client.vm(vm.id).call_with(verb, Reading::UntilCommit).await?;
    let warnings = String::from_iter(call.warnings().iter().map(|warning| format!("; {warning}")));
    Ok(Reply::Message(Message::Note(format!("{}: {verb} accepted{warnings}", vm.label))))
}

async fn open_console(feed: &Feed, vm: Target) -> Result<Reply, Failure> {
    let client = connected(feed)?;
    let console = explained(&client, OpenConsole::open(&client, &vm.directory, &vm.label)).await?;
    Ok(Reply::Console(Box::new(console)))
}
