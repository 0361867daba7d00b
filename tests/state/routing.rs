//! Job routing: the table of cases, and properties that hold for any rules.

use blixard::engine::state::route::{
    DEFAULT_QUEUE, ROUTES_BYTES_MAX, RULE_BYTES_MAX, RULES_MAX, RouteQuery, Routes, RoutingDecision,
};
use blixard::text::attrs::parse_line;
use blixard::text::{Code, Refusal, duration, size};
use proptest::prelude::*;

const CASES: &str = include_str!("routing_cases.txt");

/// Parses a job in the notation of the cases.
fn parse_request(text: &str) -> RouteQuery {
    let mut request = RouteQuery::default();
    for attr in parse_line(text).unwrap() {
        let value = attr.value.unwrap();
        match attr.key.as_str() {
            "user" => request.user = value,
            "queue" => request.queue = Some(value),
            "labels" => request.labels = value.split(',').map(str::to_owned).collect(),
            "image" => request.image = Some(value),
            "cpus" => request.cpus = Some(value.parse().unwrap()),
            "memory" => request.memory_bytes = Some(size::parse(&value).unwrap()),
            "disk" => request.disk_bytes = Some(size::parse(&value).unwrap()),
            "isolation" => request.isolation = Some(value.parse().unwrap()),
            "count" => request.count = Some(value.parse().unwrap()),
            "timeout" => request.timeout_ms = Some(duration::parse(&value).unwrap()),
            other => panic!("unknown job attribute: {other}"),
        }
    }
    request
}

/// Formats a routing result in the notation of the cases.
fn outcome(routed: &RoutingDecision) -> String {
    let route = match routed {
        RoutingDecision::Rejected { rule, message } => return format!("{} rejected {message}", rule.line),
        RoutingDecision::Accepted(route) => route,
    };
    let mut text = route.rule.as_ref().map_or("none".to_owned(), |rule| rule.line.to_string());
    text.push_str(&format!(" queue={} isolation={}", route.queue, route.isolation));
    let list = |items: &[String]| Some(items.join(",")).filter(|list| !list.is_empty());
    let rest = [
        ("adapter", route.adapter.clone()),
        ("nodes", list(&route.nodes)),
        ("node-labels", list(&route.node_labels)),
        ("image", route.image.clone()),
        ("cpus", route.cpus.map(|n| n.to_string())),
        ("memory", route.memory_bytes.map(size::print)),
        ("disk", route.disk_bytes.map(size::print)),
        ("timeout", route.timeout_ms.map(duration::print)),
    ];
    rest.into_iter()
        .filter_map(|(key, value)| Some(format!(" {key}={}", value?)))
        .for_each(|word| text.push_str(&word));
    text
}

fn routes(text: &str) -> Routes {
    Routes::default().replaced(text).unwrap_or_else(|r| panic!("{r}:\n{text}"))
}

fn refusal(text: &str) -> Refusal {
    Routes::default().replaced(text).unwrap_err()
}

#[test]
fn routing_matches_the_table_of_cases() {
    let (mut rules, mut table, mut title, mut cases, mut bad) = (String::new(), Routes::default(), "", 0, None);
    for line in CASES.lines().filter(|line| !line.starts_with('#')) {
        if let Some(message) = line.strip_prefix("  ").filter(|_| bad.is_some()) {
            let rule: &str = bad.take().unwrap();
            assert_eq!(refusal(rule).message, message, "{rule}");
            assert_eq!(refusal(rule).code, Code::Invalid);
            cases += 1;
        } else if let Some(rule) = line.strip_prefix("! ") {
            bad = Some(rule);
        } else if let Some(next) = line.strip_prefix("= ") {
            (title, rules, table) = (next, String::new(), Routes::default());
        } else if let Some((job, expected)) = line.split_once("=> ") {
            assert_eq!(outcome(&table.route(&parse_request(job))), expected, "{title}: {job}");
            assert_eq!(table.text(), rules, "the text reads back as written");
            cases += 1;
        } else if !title.is_empty() {
            rules.push_str(line.strip_prefix("    ").unwrap_or(line));
            rules.push('\n');
            table = routes(&rules);
        }
    }
    assert!(cases >= 150, "{cases} cases");
}

#[test]
fn request_prints_as_written() {
    let text = "user=ann queue=q labels=a,b image=i cpus=2 memory=1G disk=2G isolation=pool count=3 timeout=1m30s";
    assert_eq!(parse_request(text).to_string(), text);
    assert_eq!(parse_request("user='a b'").to_string(), "user='a b'");
}

#[test]
fn changes_are_atomic_and_versioned() {
    let first = routes("# ours\nuser=ann -> queue=a");
    assert_eq!((first.version(), first.len(), first.is_empty()), (1, 1, false));
    let same = first.replaced("# ours\nuser=ann -> queue=a").unwrap();
    assert_eq!(same.version(), 1, "the same text is the same version");
    assert_eq!(first.appended("").unwrap(), first);
    // An unterminated last line gets its newline first.
    let more = first.appended("user=bob -> queue=b\n# the end\n").unwrap();
    assert_eq!(more.text(), "# ours\nuser=ann -> queue=a\nuser=bob -> queue=b\n# the end\n");
    assert_eq!((more.version(), more.len()), (2, 2));
    assert_eq!(outcome(&more.route(&parse_request("user=bob"))), "3 queue=b isolation=process");
    let last = more.appended("-> queue=c\r\n\r\n").unwrap();
    assert_eq!(outcome(&last.route(&parse_request("user=cyd"))), "5 queue=c isolation=process");
    let none = last.replaced("").unwrap();
    assert_eq!((none.version(), none.text(), none.is_empty()), (4, "", true));
    assert_eq!(Routes::default().appended("-> queue=a").unwrap(), routes("-> queue=a"));
    // The rules survive a round trip through text and through a snapshot.
    assert_eq!(last.replaced(last.text()).unwrap(), last);
    assert_eq!(postcard::from_bytes::<Routes>(&postcard::to_stdvec(&last).unwrap()).unwrap(), last);
}

#[test]
fn bad_line_is_reported_and_rejects_the_write() {
    let error = |text: &str| refusal(text).message;
    assert!(
        error("-> queue=a\n\n# x\nuser=ann\n").starts_with("line 4, column 1: invalid rule: expected exactly one '->'")
    );
    assert_eq!(error("-> queue=a\n# \u{1b}[2J"), "line 2, column 3: invalid rule: it has a control character");
    assert!(error("-> queue=a\0").ends_with("control character"));
    assert!(error("-> queue=a\r\r\n").ends_with("control character"));
    let long = format!("user={} -> queue=a", "a".repeat(RULE_BYTES_MAX));
    assert_eq!(error(&long), "line 1, column 1: invalid rule: its length of 4112 bytes exceeds the limit of 4096");
    let nodes: Vec<String> = (0..65).map(|n| format!("n{n}")).collect();
    assert!(error(&format!("-> nodes={}", nodes.join(","))).contains("the limit is 64 nodes"));
    // Line numbers in an error count from the start of the appended text.
    let added = routes("-> queue=a\n").appended("# x\n-> quue=b\n").unwrap_err();
    assert!(added.message.starts_with("line 2, column 4: invalid action 'quue'"), "{added}");
}

#[test]
fn rule_count_and_size_are_bounded() {
    let rule = "-> queue=a\n";
    let max = routes(&rule.repeat(RULES_MAX));
    assert_eq!(max.len(), RULES_MAX);
    let more = max.appended(rule).unwrap_err();
    assert_eq!(more.code, Code::NoSpace);
    assert!(more.message.contains("there would be 1001 rules, and the limit is 1000"), "{more}");
    let comments = "# 3456789\n".repeat(ROUTES_BYTES_MAX / 10);
    assert_eq!(refusal(&format!("{comments}# 3456789\n")).code, Code::TooLong);
    assert_eq!(routes(&comments).appended("# 3456789\n").unwrap_err().code, Code::TooLong);
    assert!(routes(&comments).appended("#").is_ok());
}

#[test]
fn last_of_many_rules_matches() {
    let rules: String = (1..RULES_MAX).map(|n| format!("user=u{n} -> queue=q{n}\n")).collect();
    let table = routes(&format!("{rules}-> queue=last"));
    assert_eq!(outcome(&table.route(&parse_request("user=u999"))), "999 queue=q999 isolation=process");
    assert_eq!(outcome(&table.route(&parse_request("user=u1000"))), "1000 queue=last isolation=process");
}

#[test]
fn defaults_are_capped_by_the_limits() {
    let Ok(route) = routes("-> max-cpus=2 max-memory=1G max-disk=4G").route(&parse_request("user=ann")).into_result()
    else {
        panic!("the job was rejected")
    };
    assert_eq!((route.cpus_or(1), route.cpus_or(4)), (1, 2));
    assert_eq!((route.memory_bytes_or(256 << 20), route.memory_bytes_or(2 << 30)), (256 << 20, 1 << 30));
    assert_eq!((route.disk_bytes_or(1 << 30), route.disk_bytes_or(8 << 30)), (1 << 30, 4 << 30));
    let route = routes("").route(&parse_request("user=ann cpus=3 memory=3G disk=3G")).into_result().unwrap();
    assert_eq!((route.cpus_or(1), route.memory_bytes_or(1), route.disk_bytes_or(1)), (3, 3 << 30, 3 << 30));
    assert_eq!(route.queue, DEFAULT_QUEUE);
    let route = routes("").route(&parse_request("user=ann")).into_result().unwrap();
    assert_eq!((route.cpus_or(7), route.memory_bytes_or(7), route.disk_bytes_or(7)), (7, 7, 7));
}

#[test]
fn the_lines_that_defaults_affect_are_listed() {
    let table = routes(
        "memory>=8G -> reject=no\nqueue=default -> max-cpus=1\nqueue= -> queue=a\nisolation=vm -> queue=b\n\
         labels=ci user=ann -> queue=c\ntimeout>=1h -> reject=no\nqueue!=night -> queue=d\n",
    );
    assert_eq!(table.lines_that_see_defaults(), [2, 4, 6]);
}

#[test]
fn reject_rule_denies_permission() {
    let table = routes("# x\nuser=mallory -> reject='not you'\n");
    let refused = table.route(&parse_request("user=mallory")).into_result().unwrap_err();
    assert_eq!(
        (refused.code, refused.message.as_str()),
        (Code::Denied, "permission denied by line 2 of jobs/routes: not you")
    );
}

#[test]
fn explain_shows_the_match_and_the_skipped_rules() {
    let table = routes(
        "user=bob -> queue=a\n\
         user=ann memory>=8G image!=tiny -> queue=b # big ones\n\
         labels=gpu count<=5 timeout=1h cpus=2 disk= labels!=old -> queue=c\n\
         user=ann -> queue=d nodes=n1,n2 labels=ssd adapter=process max-cpus=4 max-memory=8G max-disk=9G \
         max-timeout=1h max-count=3\n\
         -> reject='who are you?'\n",
    );
    assert_eq!(
        table.explain(&parse_request("user=ann memory=4G cpus=2 disk=1G")),
        "asked user=ann cpus=2 memory=4G disk=1G\n\
         rule 4\n\
         text user=ann -> queue=d nodes=n1,n2 labels=ssd adapter=process max-cpus=4 max-memory=8G max-disk=9G \
         max-timeout=1h max-count=3\n\
         queue d\n\
         isolation process\n\
         adapter process\n\
         nodes n1,n2\n\
         node-labels ssd\n\
         cpus 2\n\
         memory 4G\n\
         disk 1G\n\
         timeout 1h\n\
         limits max-cpus=4 max-memory=8G max-disk=9G max-timeout=1h max-count=3\n\
         passed-over 1 user=bob\n\
         passed-over 2 memory>=8G\n\
         passed-over 3 labels=gpu\n"
    );
    assert_eq!(
        table.explain(&parse_request("user=cyd image=tiny labels=gpu,old count=2 timeout=1h cpus=2")),
        "asked user=cyd labels=gpu,old image=tiny cpus=2 count=2 timeout=1h\n\
         rule 5\n\
         text -> reject='who are you?'\n\
         rejected who are you?\n\
         passed-over 1 user=bob\n\
         passed-over 2 user=ann\n\
         passed-over 3 labels!=old\n\
         passed-over 4 user=ann\n"
    );
    let reasons = |job: &str| {
        let text = table.explain(&parse_request(job));
        text.lines().filter_map(|line| line.strip_prefix("passed-over 3 ")).collect::<String>()
    };
    assert_eq!(reasons("user=cyd labels=gpu count=6"), "count<=5");
    assert_eq!(reasons("user=cyd labels=gpu timeout=1m"), "timeout=1h");
    assert_eq!(reasons("user=cyd labels=gpu timeout=1h cpus=1"), "cpus=2");
    assert_eq!(reasons("user=cyd labels=gpu timeout=1h cpus=2 disk=1G"), "disk=");
    assert_eq!(
        routes("").explain(&parse_request("user=ann")),
        "asked user=ann\nrule none\nqueue default\nisolation process\n"
    );
}

/// Conditions and jobs use a small vocabulary so that they often match.
fn any_condition() -> impl Strategy<Value = String> {
    prop_oneof![
        "(user|queue|image)!?=(a|b|a\\*|\\*b|\\*,c)",
        "(queue|image|memory|cpus)=",
        "labels!?=(a|b|a,b|a\\*|)",
        "isolation!?=(vm|process|vm,pool|p\\*|)",
        "(cpus|count)(=|>=|<=)[1-4]",
        "(memory|disk)(=|>=|<=)[1-4]G",
        "timeout(=|>=|<=)[1-4]m",
    ]
}

fn any_actions() -> impl Strategy<Value = String> {
    let some = prop_oneof![
        "queue=[ab]",
        "isolation=(vm|process)",
        "nodes=(a|a,b)",
        "default-timeout=[1-4]m max-timeout=[4-6]m",
        "max-cpus=[1-4]",
        "allow-isolation=(vm|process|vm,pool)",
        "default-image=a default-memory=2G",
    ];
    prop_oneof![9 => some, 1 => Just("reject='no, not this'".to_owned())]
}

fn any_rule() -> impl Strategy<Value = String> {
    (proptest::collection::vec(any_condition(), 0..3), any_actions(), "( # [a-z ]{0,9})?").prop_map(
        |(conditions, actions, comment)| {
            let mut seen = std::collections::BTreeSet::new();
            let key = |c: &str| c.split('=').next().unwrap_or_default().to_owned();
            let conditions: Vec<String> = conditions.into_iter().filter(|c| seen.insert(key(c))).collect();
            format!("{} -> {actions}{comment}", conditions.join(" "))
        },
    )
}

fn any_request() -> impl Strategy<Value = RouteQuery> {
    let text = || proptest::option::of("[abc]{1,2}");
    let level = proptest::option::of(prop_oneof![Just("vm"), Just("pool"), Just("shared"), Just("process")]);
    let number = || proptest::option::of(1_u32..5);
    let labels = proptest::collection::btree_set("[ab]{1,2}", 0..3);
    ("[abc]{1,2}", text(), text(), level, [number(), number(), number(), number(), number()], labels).prop_map(
        |(user, queue, image, level, [cpus, memory, disk, count, timeout], labels)| RouteQuery {
            user,
            queue,
            image,
            isolation: level.map(|level| level.parse().unwrap()),
            labels: labels.into_iter().collect(),
            cpus,
            memory_bytes: memory.map(|n| u64::from(n) << 30),
            disk_bytes: disk.map(|n| u64::from(n) << 30),
            count,
            timeout_ms: timeout.map(|n| u64::from(n) * 60_000),
            ..RouteQuery::default()
        },
    )
}

/// No rule can supply a value that a condition would see, so each rule can be tested alone.
fn any_request_as_given() -> impl Strategy<Value = RouteQuery> {
    any_request().prop_map(|request| RouteQuery { hides_defaults: true, ..request })
}

fn any_rules() -> impl Strategy<Value = Vec<String>> {
    proptest::collection::vec(any_rule(), 0..8)
}

fn line_of(routed: &RoutingDecision) -> Option<u32> {
    match routed {
        RoutingDecision::Accepted(route) => route.rule.as_ref().map(|rule| rule.line),
        RoutingDecision::Rejected { rule, .. } => Some(rule.line),
    }
}

/// The outcome without its line number.
fn result_of(routed: &RoutingDecision) -> String {
    outcome(routed).split_once(' ').unwrap().1.to_owned()
}

proptest! {
    #[test]
    fn rules_read_back_as_written(rules in any_rules(), end in "(\r?\n)?", more in any_rules()) {
        let (text, more) = (rules.join("\n") + &end, more.join("\n"));
        let table = routes(&text);
        prop_assert_eq!(table.text(), text.as_str());
        prop_assert_eq!(&routes(table.text()), &table);
        // Appending equals writing both texts together.
        let separator = if text.is_empty() || text.ends_with('\n') || more.is_empty() { "" } else { "\n" };
        let whole = text + separator + &more;
        let added = table.appended(&more).unwrap();
        prop_assert_eq!(added.text(), whole.as_str());
        let written = table.replaced(&whole).unwrap();
        prop_assert_eq!(added, written);
    }

    #[test]
    fn first_matching_rule_decides(rules in any_rules(), request in any_request_as_given()) {
        let whole = routes(&rules.join("\n")).route(&request);
        let alone: Vec<RoutingDecision> = rules.iter().map(|rule| routes(rule).route(&request)).collect();
        let first = alone.iter().position(|routed| line_of(routed).is_some());
        prop_assert_eq!(line_of(&whole), first.map(|index| index as u32 + 1));
        let expected = first.map_or_else(|| routes("").route(&request), |index| alone[index].clone());
        prop_assert_eq!(result_of(&whole), result_of(&expected));
        if let RoutingDecision::Accepted(route) = &whole
            && let Some(rule) = &route.rule
        {
            prop_assert_eq!(rule.text.as_str(), rules[first.unwrap()].trim());
        }
    }

    #[test]
    fn rules_after_the_match_have_no_effect(
        rules in any_rules(),
        later in any_rules(),
        request in any_request_as_given(),
    ) {
        let table = routes(&rules.join("\n"));
        let before = table.route(&request);
        prop_assume!(line_of(&before).is_some());
        prop_assert_eq!(table.appended(&later.join("\n")).unwrap().route(&request), before);
    }

    #[test]
    fn omitting_an_attribute_evades_no_rejection(
        condition in any_condition().prop_filter("it asks for an omission", |text| !text.ends_with('=')),
        later in any_rules(),
        request in any_request(),
    ) {
        let guard = routes(&format!("{condition} -> reject=no"));
        if let RoutingDecision::Accepted(route) = guard.appended(&later.join("\n")).unwrap().route(&request) {
            let written_out = RouteQuery {
                queue: request.queue.clone().or(Some(route.queue.clone())),
                isolation: request.isolation.or(Some(route.isolation)),
                image: route.image.clone(),
                cpus: Some(route.cpus_or(1)),
                memory_bytes: Some(route.memory_bytes_or(256 << 20)),
                disk_bytes: Some(route.disk_bytes_or(64 << 20)),
                timeout_ms: route.timeout_ms,
                ..request
            };
            prop_assert_eq!(line_of(&guard.route(&written_out)), None);
        }
    }

    #[test]
    fn accepted_jobs_respect_the_limits(rules in any_rules(), request in any_request()) {
        if let RoutingDecision::Accepted(route) = routes(&rules.join("\n")).route(&request) {
            let limits = &route.limits;
            prop_assert!(limits.cpus.is_none_or(|max| route.cpus_or(u32::MAX) <= max));
            prop_assert!(limits.timeout_ms.is_none_or(|max| route.timeout_ms.is_some_and(|ms| ms <= max)));
        }
    }

    #[test]
    fn skip_reason_is_a_failed_condition_of_the_rule(rules in any_rules(), request in any_request_as_given()) {
        let table = routes(&rules.join("\n"));
        let matched = line_of(&table.route(&request));
        let text = table.explain(&request);
        let mut skipped = 0;
        for line in text.lines().filter_map(|line| line.strip_prefix("passed-over ")) {
            let (number, condition) = line.split_once(' ').unwrap();
            skipped += 1;
            prop_assert_eq!(number.parse::<usize>().unwrap(), skipped);
            let (conditions, _) = rules[skipped - 1].split_once("->").unwrap();
            prop_assert!(conditions.split(' ').any(|word| word == condition), "{condition} in {conditions}");
            let alone = routes(&format!("{condition} -> queue=x"));
            prop_assert_eq!(line_of(&alone.route(&request)), None);
        }
        prop_assert_eq!(skipped, matched.map_or(rules.len(), |line| line as usize - 1));
    }

    #[test]
    fn arbitrary_text_is_accepted_or_rejected(text in "([a-z*=<>!#' -]|->|user=|memory>=|\n|\\PC){0,40}") {
        if let Ok(table) = Routes::default().replaced(&text) {
            prop_assert_eq!(table.text(), text);
        }
    }

    #[test]
    fn patterns_agree_with_a_naive_matcher(pattern in "[ab*]{1,8}", image in "[ab]{0,8}") {
        fn naive_match(pattern: &[u8], text: &[u8]) -> bool {
            match (pattern.split_first(), text.split_first()) {
                (None, _) => text.is_empty(),
                (Some((b'*', rest)), None) => naive_match(rest, text),
                (Some((b'*', rest)), Some((_, after))) => naive_match(rest, text) || naive_match(pattern, after),
                (Some((letter, rest)), Some((first, after))) => letter == first && naive_match(rest, after),
                (Some(_), None) => false,
            }
        }
        let request = RouteQuery { image: Some(image.clone()), ..RouteQuery::default() };
        let table = routes(&format!("image={pattern} -> queue=x"));
        prop_assert_eq!(line_of(&table.route(&request)).is_some(), naive_match(pattern.as_bytes(), image.as_bytes()));
    }
}
