//! Parses the Prometheus text format, and rejects anything that the format forbids or discourages.

use std::collections::{BTreeMap, BTreeSet};

/// A sample's name, unparsed labels and value.
type Sample<'a> = (&'a str, &'a str, f64);

/// Returns each sample's value, keyed by its name and unparsed labels. Panics at the first format error.
pub fn read(text: &str) -> BTreeMap<String, f64> {
    assert!(text.ends_with('\n') && !text.contains('\r'), "lines end with a line feed");
    let (mut found, mut families) = (BTreeMap::new(), BTreeSet::new());
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        let (name, help) = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' ')).expect(line);
        assert!(is_name(name) && !help.is_empty() && !help.contains('\\'), "{line}");
        assert!(families.insert(name), "{name} appears twice");
        let kind = lines.next().and_then(|line| line.strip_prefix("# TYPE ")?.strip_prefix(name)?.strip_prefix(' '));
        let mut samples: Vec<Sample> = Vec::new();
        while let Some(line) = lines.next_if(|line| !line.starts_with('#')) {
            let (series, value) = line.rsplit_once(' ').expect(line);
            let (sample, labels) = match series.split_once('{') {
                Some((sample, labels)) => (sample, labels.strip_suffix('}').expect(line)),
                None => (series, ""),
            };
            assert!(labels.is_empty() || labels.split(',').all(is_label), "{line}");
            let value: f64 = value.parse().expect(line);
            assert!(value.is_finite(), "{line}");
            assert!(found.insert(series.to_owned(), value).is_none(), "{series} appears twice");
            samples.push((sample, labels, value));
        }
        assert!(!samples.is_empty(), "{name} has no sample");
        match kind.unwrap_or_else(|| panic!("{name} has no type")) {
            "histogram" => check_histogram(name, &samples),
            kind => {
                assert!(samples.iter().all(|(sample, ..)| *sample == name), "a sample of another name under {name}");
                assert_eq!(kind == "counter", name.ends_with("_total"), "{name} is a {kind}");
                assert!(kind == "gauge" || samples.iter().all(|(.., value)| *value >= 0.0), "{name} is negative");
                assert!(["counter", "gauge"].contains(&kind), "{name} is a {kind}");
            }
        }
    }
    found
}

fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_lowercase())
        && name.chars().all(|letter| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '_')
}

fn is_label(label: &str) -> bool {
    let value =
        label.split_once("=\"").filter(|(name, _)| is_name(name)).and_then(|(_, value)| value.strip_suffix('"'));
    value.is_some_and(|value| !value.is_empty() && !value.contains(['"', '\\', '=']))
}

/// Checks that each label set has a sum, a count, and cumulative buckets whose bounds increase up to infinity.
fn check_histogram(name: &str, samples: &[Sample]) {
    let mut rest = samples.iter();
    while let Some(first) = rest.next() {
        let labels = first.1.rsplit_once(',').expect("le comes last").0;
        let (mut bucket, mut before) = (first, (f64::NEG_INFINITY, 0.0));
        loop {
            let bound = bucket.1.strip_prefix(labels).and_then(|rest| rest.strip_prefix(",le=\"")?.strip_suffix('"'));
            let bound: f64 = bound.and_then(|bound| bound.parse().ok()).unwrap_or_else(|| panic!("{bucket:?}"));
            assert!(bucket.0 == format!("{name}_bucket") && bound > before.0 && bucket.2 >= before.1, "{bucket:?}");
            before = (bound, bucket.2);
            if bound == f64::INFINITY {
                break;
            }
            bucket = rest.next().expect("the last bucket has no bound");
        }
        let (sum, count) = (rest.next().expect("a sum"), rest.next().expect("a count"));
        assert!(sum.0 == format!("{name}_sum") && sum.1 == labels && sum.2 >= 0.0, "{sum:?}");
        assert_eq!(*count, (&*format!("{name}_count"), labels, before.1));
    }
}

#[test]
fn malformed_metrics_are_rejected() {
    let good = "# HELP a_total A.\n# TYPE a_total counter\na_total{b=\"c\"} 1\na_total{b=\"d\"} 2\n";
    assert_eq!(read(good).get("a_total{b=\"d\"}"), Some(&2.0));
    for (from, to) in [
        ("a_total{b=\"d\"}", "a_total{b=\"c\"}"),
        ("a_total{b=\"d\"}", "b_total"),
        ("\"d\"", "d"),
        (" 2", " two"),
        (" 2", " -2"),
        ("counter", "gauge"),
        ("# TYPE a_total counter\n", ""),
        ("2\n", "2"),
        ("# HELP a_total A.\n", ""),
    ] {
        let bad = good.replacen(from, to, 1);
        assert!(bad != good && std::panic::catch_unwind(|| read(&bad)).is_err(), "{bad}");
    }
    let head = "# HELP h H.\n# TYPE h histogram\n";
    let buckets = |last, count| {
        format!(
            "{head}h_bucket{{g=\"a\",le=\"1\"}} 1\nh_bucket{{g=\"a\",le=\"+Inf\"}} {last}\nh_sum{{g=\"a\"}} 3\nh_count{{g=\"a\"}} {count}\n"
        )
    };
    assert_eq!(read(&buckets(2, 2)).len(), 4);
    for (last, count) in [(0, 0), (2, 3)] {
        assert!(std::panic::catch_unwind(|| read(&buckets(last, count))).is_err());
    }
}
