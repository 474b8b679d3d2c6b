//! The file formats of Jepsen and Porcupine.

use checker::import::{Imported, read};

pub(crate) fn verdict(text: &str) -> String {
    match read(text) {
        Ok(Imported::Native(history)) => checker::check(&history).to_string(),
        Ok(Imported::Checked(finding)) => finding.verdict.to_string(),
        Err(error) => format!("error: {error}"),
    }
}

/// Turns lines of `PROCESS TYPE F VALUE` into EDN.
pub(crate) fn edn(events: &[&str]) -> String {
    let line = |event: &&str| {
        let fields: Vec<&str> = event.splitn(4, ' ').collect();
        format!("{{:process {}, :type :{}, :f :{}, :value {}}}\n", fields[0], fields[1], fields[2], fields[3])
    };
    events.iter().map(line).collect()
}

#[track_caller]
pub(crate) fn check(text: &str, expected: &str) {
    let verdict = verdict(text);
    assert!(verdict.contains(expected), "expected {expected:?}, got {verdict}");
}

#[test]
fn log_format_is_read() {
    let log = |events: &[&str]| {
        events.iter().map(|event| format!("INFO  jepsen.util - {event}\n")).collect::<String>()
    };
    let write = ["0\t:invoke\t:write\t1", "0\t:info\t:write\t:timed-out"];
    let read = |value: &str| log(&write) + &log(&["1 :invoke :read nil", &format!("1 :ok :read {value}")]);
    check(&read("1"), "pass");
    check(&read("nil"), "pass");
    check(&read("2"), "not linearizable");
    check(&(read("1") + &log(&["1 :invoke :cas [1 2]", "1 :fail :cas [1 2]"])), "not linearizable");
    check(&(read("1") + &log(&["1 :invoke :cas [1 2]", "1 :fail :cas :timed-out"])), "pass");
    check(&log(&write), "unknown");
    check(
        &log(&["0 :invoke :write 1", "0 :ok :write 1"]),
        "unknown: the history contains no acknowledged read",
    );
    check("", "unknown");
    check("hello", "error: line 1");
}

#[test]
fn edn_registers_are_read() {
    let events = [
        "0 invoke write [:a 1]",
        ":nemesis info start #{\"n1\"}",
        "0 ok write [:a 1]",
        "1 invoke read [:b nil]",
    ];
    check(&edn(&[&events[..], &["1 ok read [:b nil]"]].concat()), "pass");
    check(
        &format!("[{}]", edn(&[&events[..], &["1 ok read [:b 1]"]].concat())),
        "key :b is not linearizable",
    );
    check(
        &edn(&["0 invoke write 1", "0 fail write 1", "0 invoke read nil", "0 ok read 1"]),
        "not linearizable",
    );
    let record = "#jepsen.history.Op{:index 0 :process 0 :type :invoke :f :append :key \"k\" :value \"x\"} ; first\n\
                  {:process 0 :type :ok :f :append :key \"k\" :value \"x\"}\
                  {:process 0 :type :invoke :f :get :key \"k\"} {:process 0 :type :ok :f :get :key \"k\" :value ";
    check(&format!("{record}\"x\"}}"), "pass");
    check(&format!("{record}\"\"}}"), "not linearizable");
}

#[test]
fn malformed_input_is_an_error() {
    check(&edn(&["0 invoke read nil"]), "unknown");
    check(&edn(&["0 invoke increment 1", "0 ok increment 1"]), "unsupported operation");
    check(&edn(&["0 ok read 1"]), "did not invoke");
    check(&edn(&["0 invoke read nil", "0 okay read 1"]), "unknown type");
    check("{:process 0 :typ :invoke :f :read}", "lacks");
    check("{:process 0", "unexpected end");
    check(&"[".repeat(100_000), "nested");
    check("{}", "unknown");
    check(r#"{"ops": []}"#, "unknown field `ops`");
}
