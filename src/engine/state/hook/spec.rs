//! The settings of a hook, and their limits.

use blixard_text::attrs::quote;
use blixard_text::{Message, Refusal, duration, message, yes_no};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;

use crate::support::keyword_enum::words;

const URL_BYTES_MAX: usize = 2_048;
/// Every event is compared with every pattern.
const PATTERNS_MAX: usize = 32;
const PATTERN_BYTES_MAX: usize = 64;
/// Standard Webhooks recommends 15 to 30 s.
pub const TIMEOUT_MS_DEFAULT: u64 = 15_000;
const TIMEOUT_MS: RangeInclusive<u64> = 100..=60_000;
const ATTEMPTS_MAX: u32 = 1_000;

/// The start of a URL that sends mail.
pub const MAILTO: &str = "mailto:";

words!(
    /// The form of a request's body. All but the first carry one sentence.
    #[derive(Default)]
    HookFormat: "format" {
        #[default]
        CloudEvents = "cloudevents",
        Slack = "slack",
        Discord = "discord",
        Ntfy = "ntfy",
        Text = "text",
    }
);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookSpec {
    /// It may hold a token, so only the hook's owner and admins may see it.
    pub url: String,
    /// The patterns of the events to send.
    pub events: Vec<String>,
    /// The name of the secret that signs the messages.
    pub secret: Option<String>,
    /// Whether the URL may lead to an address that is not public.
    pub allow_private: bool,
    /// The time for one attempt, from connecting to the response.
    pub timeout_ms: u64,
    /// The failed attempts after which a message is dead. None means no limit.
    pub attempts: Option<u32>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub format: HookFormat,
}

impl Default for HookSpec {
    fn default() -> HookSpec {
        HookSpec {
            url: String::new(),
            events: vec!["*".to_owned()],
            secret: None,
            allow_private: false,
            timeout_ms: TIMEOUT_MS_DEFAULT,
            attempts: None,
            format: HookFormat::default(),
        }
    }
}

/// The attributes that `hooks/new` or `set` was given.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookChanges {
    pub url: Option<String>,
    pub events: Option<Vec<String>>,
    /// An empty name removes the secret.
    pub secret: Option<String>,
    pub allow_private: Option<bool>,
    pub timeout_ms: Option<u64>,
    /// 0 removes the limit.
    pub attempts: Option<u32>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub format: Option<HookFormat>,
}

impl HookChanges {
    /// Whether it chooses mail or a format, which older releases lack.
    pub(crate) fn is_for_people(&self) -> bool {
        self.format.is_some() || self.url.as_ref().is_some_and(|url| url.starts_with(MAILTO))
    }
}

impl HookSpec {
    pub fn sent_format(&self) -> HookFormat {
        if self.url.starts_with(MAILTO) { HookFormat::Text } else { self.format }
    }

    #[must_use]
    pub fn with(&self, changes: &HookChanges) -> HookSpec {
        HookSpec {
            url: changes.url.as_ref().unwrap_or(&self.url).clone(),
            events: changes.events.as_ref().unwrap_or(&self.events).clone(),
            secret: changes.secret.as_ref().or(self.secret.as_ref()).filter(|name| !name.is_empty()).cloned(),
            allow_private: changes.allow_private.unwrap_or(self.allow_private),
            timeout_ms: changes.timeout_ms.unwrap_or(self.timeout_ms),
            attempts: changes.attempts.or(self.attempts).filter(|attempts| *attempts > 0),
            format: changes.format.unwrap_or(self.format),
        }
    }

    /// Checks the limits. The tree checks the syntax of the URL and the patterns, because a later release may accept
    /// more. No message quotes the URL: refusals appear in the audit trail.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        if self.url.is_empty() {
            let usage = Message::read("hooks/new");
            return Err(Refusal::invalid(message!("invalid hook: url= is missing; see ", usage, " for its usage")));
        }
        let problem = if self.url.len() > URL_BYTES_MAX {
            format!("invalid url=: the limit is {URL_BYTES_MAX} bytes")
        } else if !(1..=PATTERNS_MAX).contains(&self.events.len())
            || self.events.iter().any(|pattern| pattern.len() > PATTERN_BYTES_MAX)
        {
            format!("invalid events=: 1 to {PATTERNS_MAX} patterns of up to {PATTERN_BYTES_MAX} bytes are allowed")
        } else if !TIMEOUT_MS.contains(&self.timeout_ms) {
            let [given, least, most] = [self.timeout_ms, *TIMEOUT_MS.start(), *TIMEOUT_MS.end()].map(duration::print);
            format!("invalid timeout={given}: {least} to {most} is allowed")
        } else if self.url.starts_with(MAILTO)
            && (self.secret.is_some() || !matches!(self.format, HookFormat::CloudEvents | HookFormat::Text))
        {
            "invalid hook: mail is plain, unsigned text; give format=text secret=none".to_owned()
        } else if self.attempts > Some(ATTEMPTS_MAX) {
            format!("invalid attempts=: 1 to {ATTEMPTS_MAX} is allowed, or unlimited")
        } else {
            return Ok(());
        };
        Err(Refusal::invalid(problem))
    }
}

/// All attributes, but for the default format.
impl From<&HookSpec> for HookChanges {
    fn from(spec: &HookSpec) -> HookChanges {
        HookChanges {
            url: Some(spec.url.clone()),
            events: Some(spec.events.clone()),
            secret: Some(spec.secret.clone().unwrap_or_default()),
            allow_private: Some(spec.allow_private),
            timeout_ms: Some(spec.timeout_ms),
            attempts: Some(spec.attempts.unwrap_or(0)),
            format: Some(spec.format).filter(|format| *format != HookFormat::default()),
        }
    }
}

/// ` attr=value` for each attribute, with the URL hidden.
impl fmt::Display for HookChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let attempts = |attempts: u32| if attempts == 0 { "unlimited".to_owned() } else { attempts.to_string() };
        let attributes = [
            ("url", self.url.as_ref().map(|_| "hidden".to_owned())),
            ("events", self.events.as_ref().map(|patterns| patterns.join(","))),
            ("secret", self.secret.as_deref().map(|name| if name.is_empty() { "none" } else { name }.to_owned())),
            ("allow-private", self.allow_private.map(|is_allowed| yes_no::print(is_allowed).to_owned())),
            ("timeout", self.timeout_ms.map(duration::print)),
            ("attempts", self.attempts.map(attempts)),
            ("format", self.format.map(|format| format.to_string())),
        ];
        let mut given = attributes.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        given.try_for_each(|(key, value)| write!(f, " {key}={}", quote(value)))
    }
}
