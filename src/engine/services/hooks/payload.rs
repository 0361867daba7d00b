//! The form of a message on the wire: a body in the hook's format, and its Standard Webhooks signature.

use std::cell::LazyCell;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use blixard_engine_state::hook::HookFormat;
use blixard_engine_state::hook::{Content, Hook, Message};
use blixard_engine_state::{HookId, State, Subject};
use blixard_text::time::rfc3339;
use serde::Serialize;
use serde_json::json;
use zeroize::Zeroizing;

use super::error::LocalError;
use super::sentence::Sentence;

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
/// The flag that keeps Discord from fetching a preview of a URL.
const SUPPRESS_EMBEDS: u32 = 4;
const KEY_PREFIX: &[u8] = b"whsec_";

/// The `webhook-id` and CloudEvents `id`, the same in every attempt. The time distinguishes the messages of a cluster
/// from those of a restored copy, which reuses their numbers.
pub fn message_id(hook: HookId, message: &Message) -> String {
    format!("msg_{hook}_{}_{:x}", message.number, message.at.0)
}

#[derive(Serialize)]
struct CloudEvent<'a> {
    specversion: &'static str,
    id: &'a str,
    source: String,
    r#type: String,
    subject: String,
    time: String,
    datacontenttype: &'static str,
    data: Data<'a>,
}

#[derive(Serialize)]
struct Data<'a> {
    description: String,
    #[serde(flatten)]
    details: Option<Details<'a>>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Details<'a> {
    Event { seq: u64, name: Option<&'a str>, owner: Option<&'a str> },
    Gap { dropped: u64, first_seq: u64, last_seq: u64 },
}

pub(super) struct Payload {
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: Vec<u8>,
}

impl Payload {
    pub(super) fn of(state: &State, hook: &Hook, id: &str, message: &Message) -> Result<Payload, LocalError> {
        let sentence = LazyCell::new(|| Sentence::of(state, hook, &message.content));
        let (content_type, body) = match hook.spec.format {
            HookFormat::CloudEvents => ("application/cloudevents+json", cloud_event(state, hook, id, message)?),
            HookFormat::Slack => (JSON, slack(&sentence.to_string()).into()),
            HookFormat::Discord => (JSON, discord(&sentence.to_string()).into()),
            HookFormat::Ntfy | HookFormat::Text => (TEXT, format!("{}\n", *sentence).into()),
        };
        let mut headers = vec![("content-type", content_type.to_owned())];
        if hook.spec.format == HookFormat::Ntfy {
            headers.push(("x-title", sentence.headline.clone()));
            headers.push(("x-priority", if sentence.is_alarm { "high" } else { "default" }.to_owned()));
        }
        Ok(Payload { headers, body })
    }
}

/// Slack's mentions and links are in angle brackets.
fn slack(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    json!({"text": text, "mrkdwn": false, "link_names": false, "unfurl_links": false, "unfurl_media": false})
        .to_string()
}

/// Discord always reads Markdown.
fn discord(text: &str) -> String {
    let mut content = String::new();
    for character in text.chars() {
        if r"\*_~`|<>[]@".contains(character) {
            content.push('\\');
        }
        content.push(character);
    }
    json!({"content": content, "allowed_mentions": {"parse": []}, "flags": SUPPRESS_EMBEDS}).to_string()
}

fn cloud_event(state: &State, hook: &Hook, id: &str, message: &Message) -> Result<Vec<u8>, LocalError> {
    let own_subject = Subject::Hook(hook.id);
    let (subject, details) = match &message.content {
        Content::Event { event, name, owner } => {
            (&event.subject, Some(Details::Event { seq: event.seq, name: name.as_deref(), owner: owner.as_deref() }))
        }
        Content::Gap(gap) => {
            (&own_subject, Some(Details::Gap { dropped: gap.count, first_seq: gap.first_seq, last_seq: gap.last_seq }))
        }
        Content::Test => (&own_subject, None),
    };
    let event = CloudEvent {
        specversion: "1.0",
        id,
        source: format!("/blixard/{}", state.cluster().unwrap_or_default()),
        r#type: message.content.event_type().to_string(),
        subject: subject.to_string(),
        time: rfc3339(message.at.millis()),
        datacontenttype: "application/json",
        data: Data { description: message.content.description_for(state, &hook.owner), details },
    };
    serde_json::to_vec(&event).map_err(LocalError::Encode)
}

pub(super) struct SigningKey(hmac::Key);

impl SigningKey {
    /// The value of a secret is `whsec_BASE64`, or else the key's bytes. None if the base64 is malformed or empty.
    pub(super) fn parse(value: &[u8]) -> Option<SigningKey> {
        let key = |bytes: &[u8]| (!bytes.is_empty()).then(|| SigningKey(hmac::Key::new(hmac::HMAC_SHA256, bytes)));
        let Some(encoded) = value.strip_prefix(KEY_PREFIX) else { return key(value) };
        let unpadded = str::from_utf8(encoded).ok()?.trim_end().trim_end_matches('=');
        key(&Zeroizing::new(STANDARD_NO_PAD.decode(unpadded).ok()?))
    }

    /// The value of `webhook-signature`.
    pub(super) fn sign(&self, id: &str, unix_seconds: u64, body: &[u8]) -> String {
        let mut context = hmac::Context::with_key(&self.0);
        context.update(format!("{id}.{unix_seconds}.").as_bytes());
        context.update(body);
        format!("v1,{}", STANDARD.encode(context.sign().as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signature_matches_the_test_vector_of_standard_webhooks() {
        let encoded = "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        let prefixed = [format!("whsec_{encoded}"), format!("whsec_{encoded}\n")].map(String::into_bytes);
        for value in prefixed.into_iter().chain([STANDARD.decode(encoded).unwrap()]) {
            let key = SigningKey::parse(&value).unwrap();
            let signature = key.sign("msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, br#"{"test": 2432232314}"#);
            assert_eq!(signature, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
        }
    }

    #[test]
    fn a_prefixed_key_must_be_base64() {
        assert!(SigningKey::parse(b"whsec_YQ==").is_some() && SigningKey::parse(b"whsec_YQ").is_some());
        assert!(["whsec_", "whsec_not base64", ""].iter().all(|value| SigningKey::parse(value.as_bytes()).is_none()));
    }
}
