//! The daemon's diagnostic log on stderr, and its filter.

use super::ServeError;
use blixard_config::Config;
use blixard_engine_agent::SetLogFilter;
use blixard_text::{Refusal, escaped, log_filter};
use blixard_util::logging::tracing::field::Field;
use std::io::IsTerminal;
use std::sync::Arc;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, fmt, reload};

/// Sets up logging to stderr, as text or JSON. Returns the callback that changes the filter at run time.
pub(super) fn init(config: &Config) -> Result<SetLogFilter, ServeError> {
    let level = log_filter_for(&config.trace.level).map_err(|refusal| ServeError::Failed(refusal.message))?;
    let (level, handle) = reload::Layer::new(level);
    let output = fmt::layer().with_writer(std::io::stderr).with_ansi(std::io::stderr().is_terminal());
    let output = if config.trace.json {
        output.json().boxed()
    } else {
        output.fmt_fields(fmt::format::debug_fn(write_field).delimited(" ")).boxed()
    };
    // A second start in one process, as in tests, keeps the first subscriber.
    let _ = tracing_subscriber::registry().with(output.with_filter(level)).try_init();
    Ok(Arc::new(move |level| {
        handle.reload(log_filter_for(level)?).map_err(|e| Refusal::fault(format!("cannot change the log filter: {e}")))
    }))
}

/// Fields may hold text from users and guests, which must neither start a line nor control a terminal.
fn write_field(line: &mut fmt::format::Writer<'_>, field: &Field, value: &dyn std::fmt::Debug) -> std::fmt::Result {
    let text = if field.name() == "message" { format!("{value:?}") } else { format!("{field}={value:?}") };
    line.write_str(&escaped(&text))
}

/// Builds the log filter. A level without a module applies to Blixard only; dependencies are verbose and log from
/// `warn` up. openraft is off, because it reports an unreachable node ten times per second, which the events record
/// once. `openraft=warn` enables it.
fn log_filter_for(level: &str) -> Result<EnvFilter, Refusal> {
    log_filter::check(level)?;
    let ours =
        level.split(',').map(|word| if word.contains('=') { word.to_owned() } else { format!("blixard={word}") });
    let directives: Vec<String> =
        ["warn", "fuser=error", "openraft=off"].into_iter().map(str::to_owned).chain(ours).collect();
    EnvFilter::try_new(directives.join(",")).map_err(|e| Refusal::invalid(format!("invalid level: {e}")))
}
