//! The rules for controllers.

use checker::Verdict;
use checker::controllers::{Author, Change, Event, Ignore, ObjectName, Reference, Request, Trace};
use serde_json::{Value, json};

fn change(revision: u64, event: Event, name: &str, uid: &str, object: Value) -> Change {
    let name = ObjectName { resource: "secrets".to_owned(), name: name.to_owned(), ..ObjectName::default() };
    let uid = uid.to_owned();
    Change { at: revision, revision, name, uid, event, author: Author::Workload, fields: Vec::new(), object }
}

/// Everything in it but `size` differs between runs.
fn run(number: u64) -> Trace {
    let generated = json!({"metadata": {"generateName": "a-"}, "data": {"password": number}});
    let fixed = json!({
        "metadata": {"generation": number, "uid": format!("{number:08}-0000-0000-0000-000000000000")},
        "status": {"observedGeneration": number, "size": 1, "note": format!("a-{number} at 2026-01-01T00:00:0{number}.{number}Z")},
    });
    let objects =
        [(format!("a-{number}"), generated), ("b".to_owned(), fixed), (format!("random{number}"), json!({}))];
    let changes = objects.map(|(name, object)| change(1, Event::Created, &name, &name, object));
    Trace { changes: changes.into(), ..Trace::default() }
}

fn reference(ignored: &[Ignore]) -> Reference {
    Reference::new(&run(1), &run(2), ignored).expect("the runs are alike")
}

fn verdict(ignored: &[Ignore], edit: fn(&mut Vec<Change>)) -> String {
    let mut trace = run(3);
    edit(&mut trace.changes);
    Verdict::of(&reference(ignored).compare(&trace)).to_string()
}

#[test]
fn generated_names_times_and_passwords_may_differ() {
    assert_eq!(verdict(&[], |_| ()), "pass");
    assert_eq!(reference(&[]).volatile_fields(), ["secrets:data.password"]);
    assert!(Reference::new(&run(1), &Trace::default(), &[]).is_err());
}

#[test]
fn any_other_difference_is_a_violation_unless_it_is_ignored() {
    let finds = |expected: &str, edit| {
        let found = verdict(&[], edit);
        assert!(found.contains(expected), "{found}");
    };
    finds("secrets/b is missing", |changes| changes[1].event = Event::Deleted);
    finds("data.generation", |changes| changes[1].object["data"] = json!({"generation": "wrong"}));
    finds("secrets/a-*: 2 instead of 1", |changes| changes.extend(run(4).changes));
    finds("pods/b is left over", |changes| changes[1].name.resource = "pods".to_owned());
    finds("data.password is unset", |changes| changes[0].object["data"] = json!({}));
    finds("is outdated instead of current", |changes| changes[1].object["metadata"]["generation"] = 9.into());
    for (field, is_ignored) in [("status", true), ("status.size", true), ("status.si", false)] {
        let ignore = Ignore { resource: "secrets".to_owned(), field: Some(field.to_owned()) };
        let found = verdict(&[ignore], |changes| changes[1].object["status"]["size"] = 2.into());
        assert_eq!(found == "pass", is_ignored, "{field}: {found}");
    }
}

#[test]
fn a_deletion_is_wrong_if_only_a_predecessor_was_known() {
    let child = json!({"metadata": {"ownerReferences": [{"uid": "new"}]}});
    for victim in
        [change(5, Event::Deleted, "x", "new", json!({})), change(5, Event::Deleted, "y", "y", child)]
    {
        let trace = |seen: &[(&str, u64)]| Trace {
            requests: vec![Request { verb: "delete", called: 4, ..Request::default() }],
            changes: vec![
                change(1, Event::Deleted, "x", "old", json!({})),
                change(2, Event::Created, "x", "new", json!({})),
                Change { author: Author::Controller(0), ..victim.clone() },
            ],
            seen: seen.iter().map(|(uid, at)| ((0, "secrets".to_owned(), (*uid).to_owned()), *at)).collect(),
        };
        let judge = |seen| reference(&[]).check_deletions(&trace(seen)).verdict.name();
        assert_eq!(judge(&[("old", 1), ("new", 6)]), "violation");
        assert_eq!(judge(&[("old", 1), ("new", 3)]), "pass");
        assert_eq!(judge(&[]), "pass");
        let usual = trace(&[("old", 1)]);
        assert!(
            Reference::new(&usual, &usual, &[]).is_ok_and(|it| it.check_deletions(&usual).verdict.is_pass())
        );
    }
}
