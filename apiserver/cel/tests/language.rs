//! The language, its libraries and its limits, through the public interface.
#![allow(clippy::unwrap_used)]

use apimachinery::interrupt::{Interrupt, Interrupted};
use cel::{
    AccessCheck, Authorizer, Bindings, Budget, Decision, Decl, Env, EvalError, Pattern, Principal, Type,
};
use serde_json::{Value, json};

fn eval(source: &str, decl: &Decl, value: &Value) -> Result<Value, EvalError> {
    let env = Env::new().initializers().variable("self", decl.clone());
    let program = env.compile(source).unwrap_or_else(|error| panic!("{error}"));
    program.max_cost();
    program
        .eval(&Bindings::new().json("self", value), &mut Budget::new(cel::RUNTIME_COST_BUDGET))
        .map(cel::Output::into_json)
}

fn constant(source: &str) -> Result<Value, EvalError> {
    eval(source, &Decl::dynamic(), &Value::Null)
}

fn assert_all_hold(lines: &str, decl: &Decl, value: &Value) {
    let failed: Vec<_> = lines
        .trim()
        .lines()
        .map(|line| (line.trim(), eval(line, decl, value)))
        .filter(|(_, result)| *result != Ok(json!(true)))
        .collect();
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn operators_macros_and_libraries_evaluate() {
    let lines = r#"
        1 + 2 * 3 - 4 / 2 == 5 && 7 % 4 == 3 && -9223372036854775808 < 0 && 0x10u == 16u && 1.5e1 > 14 && !!true
        'a\n\u00e9' == "a\012é" && r'\n' == '\\n' && b'\xff'.size() == 1 && size('é') == 1 && '''a'b''' == "a'b"
        (1 / 0 == 1 || true) && !(1 / 0 == 1 && false) && [0, 1].exists(x, 1 / x == 1) && (true ? 1 : 1 / 0) == 1
        [1, 2, 3].filter(x, x > 1).map(x, x * 2) == [4, 6] && [1, 2].exists_one(x, x == 2) && {'a': 1}.all(k, k == 'a')
        {'a': 1}.transformMap(k, v, v + 1) == {'a': 2} && [5].transformList(i, v, i + v) == [5] && [7].all(i, v, i < v)
        {'a': 'b'}.transformMapEntry(k, v, {v: k}) == {'b': 'a'} && 2 in [1, 2] && 'a' in {'a': 1} && has({'a': 1}.a)
        {'a': 1}.?b.orValue(2) == 2 && [1][?0].hasValue() && [?optional.none(), ?optional.of(1)] == [1]
        optional.of(1).optMap(x, x + 1).value() == 2 && {'a': {'b': 1}}.?a.b == optional.of(1) && [1, 2].last().value() == 2
        type(1) == int && type('') != int && int('3') == 3 && string(1.5) == '1.5' && dyn(1) == 1.0 && uint(2.9) == 2u
        duration('1h30m') == duration('5400s') && string(duration('1.5s')) == '1.5s' && duration('90m').getHours() == 1
        timestamp('2024-02-28T23:00:00Z') + duration('2h') == timestamp('2024-02-29T02:00:00+01:00')
        timestamp('2024-01-01T00:00:00Z').getFullYear('America/New_York') == 2023 && timestamp(0).getHours('-01:00') == 23
        'a,b,c'.split(',', 2) == ['a', 'b,c'] && ['a', 'b'].join('-') == 'a-b' && 'héllo'.substring(1, 3) == 'él'
        'hello'.indexOf('l', 3) == 3 && 'hello'.lastIndexOf('l', 2) == 2 && 'aaa'.replace('a', 'b', 2) == 'bba'
        '%s=%d %.2f %s%%'.format(['a', 1, 0.5, ['x']]) == 'a=1 0.50 ["x"]%' && strings.quote('a"\n') == '"a\\"\\n"'
        'ab12'.matches('^[a-z]+\\d{2}$') && !'é'.matches('\\w') && 'a1b22'.findAll('[0-9]+') == ['1', '22']
        '{x}'.matches('^{[[:alpha:]]}$') && '['.matches('[[]') && 'a-b'.matches('^[\\w-.]+$') && 'a'.find('b') == ''
        'a'.indexOf('a', 30) == -1 && !optional.ofNonZeroValue(timestamp('0001-01-01T00:00:00Z')).hasValue()
        string(timestamp('9999-12-31T23:59:59Z')) == '9999-12-31T23:59:59Z' && timestamp(253402300799).getFullYear('+01:00') == 10000
        string(1e6) == '1e+06' && string(0.0001) == '0.0001' && '%s'.format([[0.5, b'a']]) == '[0.500000, b"a"]'
        [1, 2].isSorted() && [1, 2].sum() == 3 && [2, 1].min() == 1 && [1, 2, 1].lastIndexOf(1) == 2
        [2, 1, 2].distinct().sort() == [1, 2] && [[1], [2]].flatten() == [1, 2] && lists.range(3).sortBy(x, -x) == [2, 1, 0]
        [1, 2].includes(2) && ![1].includes('1') && 'a'.includes('a') && !'ab'.includes('a')
        {'a/b': 1}.`a/b` == 1 && !has({'a': 1}.`b.c`) && {'a-b': 1}.?`a-b`.hasValue() && Object{`a-b`: 1}.`a-b` == 1
        sets.contains([1, 2], [2]) && sets.equivalent([1, 1], [1]) && !sets.intersects([1], [2])
        url('https://u@[::1]:80/a b?k=1&k=2').getHostname() == '::1' && url('/a b').getEscapedPath() == '/a%20b'
        url('https://h/?k=1&k=2').getQuery() == {'k': ['1', '2']} && !isURL('../a') && !isURL('https://a:b:c/')
        quantity('1Gi') == quantity('1024Mi') && quantity('500m').add(1).isGreaterThan(quantity('1')) && !isQuantity('x')
        quantity('50k').asInteger() == 50000 && quantity('1.5').asApproximateFloat() == 1.5
        cidr('10.0.0.0/8').containsIP('10.1.2.3') && ip('::1').isLoopback() && !isIP('::ffff:1.2.3.4') && !isIP('01.2.3.4')
        string(cidr('10.1.0.0/8').masked()) == '10.0.0.0/8' && !ip.isCanonical('2001:DB8::1')
        semver('1.0.0-2').isLessThan(semver('1.0.0-a')) && semver('v1.02', true).minor() == 2 && !isSemver('1.0')
        !format.dns1123Label().validate('a').hasValue() && format.named('uuid').value().validate('x').hasValue()
        jsonpatch.escapeKey('a/~') == 'a~1~0' && Object{spec: Object.spec{a: 1}}.spec.a == 1
    "#;
    assert_all_hold(lines, &Decl::dynamic(), &Value::Null);
}

#[test]
fn only_field_names_can_be_quoted() {
    for source in ["`int`", "'a'.`size`()", "{'': 1}.``", "{'a': 1}.`a", "{'a+': 1}.`a+`"] {
        assert!(Env::new().compile(source).is_err(), "{source}");
    }
}

#[test]
fn negative_range_and_overflowing_modulus_fail() {
    assert!(constant("lists.range(-1)").is_err());
    assert!(constant("-9223372036854775808 % -1").is_err());
}

#[test]
fn values_are_read_as_their_schema_declares() {
    let set = json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "integer"}});
    let schema = json!({"type": "object", "properties": {
        "a-b": {"type": "number"}, "namespace": {"type": "string"}, "unset": {"type": "string"}, "set": set,
        "port": {"x-kubernetes-int-or-string": true}, "data": {"type": "string", "format": "byte"},
        "at": {"type": "string", "format": "date-time"}, "ttl": {"type": "string", "format": "duration"},
    }});
    let value = json!({"kind": "K", "a-b": 1, "namespace": "n", "unset": null, "set": [1, 2], "port": "80%",
        "data": "aGk=", "at": "2024-01-01T00:00:00Z", "ttl": "1d"});
    let lines = "
        self.a__dash__b + 0.5 == 1.5 && self.__namespace__ == self.namespace && !has(self.unset) && self.kind == 'K'
        self.set == [2, 1] && self.set + [2, 3] == [1, 2, 3] && type(self.port) == string && self.data == b'hi'
        (self.at + self.ttl).getDate() == 2
    ";
    assert_all_hold(lines, &Decl::from_schema(&schema, true).unwrap(), &value);
}

#[test]
fn errors_name_their_cause_and_position() {
    let error = |source: &str| Env::new().compile(source).unwrap_err().to_string();
    assert_eq!(
        error("1 > '1'"),
        "ERROR: <input>:1:3: found no matching overload for '_>_' applied to '(int, string)'\n | 1 > '1'\n | ..^"
    );
    for (source, expected) in [
        ("x", "undeclared reference to 'x'"),
        ("Object{}", "undeclared reference to 'Object'"),
        ("1 +", "Syntax error"),
        ("'a", "Syntax error"),
        ("[1, 'a']", "expected type 'int' but found 'string'"),
        ("'a'.matches('(')", "invalid matches argument"),
        ("duration('1x')", "invalid duration argument"),
        ("has(1)", "invalid argument to has() macro"),
    ] {
        assert!(error(source).contains(expected), "{}", error(source));
    }
    for (source, expected) in [
        ("9223372036854775807 + 1", "integer overflow"),
        ("{'a': 1}.b", "no such key: b"),
        ("[1][1]", "index out of bounds: 1"),
        ("dyn(1) + 'a'", "no such overload"),
    ] {
        assert_eq!(constant(source), Err(EvalError::Failed(expected.into())));
    }
}

#[test]
fn the_deepest_expressions_fit_the_stack_and_deeper_ones_are_rejected() {
    let nested =
        |open: &str, close: &str, depth: usize| format!("{}true{}", open.repeat(depth), close.repeat(depth));
    for (open, close, allowed) in
        [("(", ")", 99), ("[1].all(x, ", ")", 98), ("dyn(", ")", 99), ("", " == true", 249)]
    {
        assert_eq!(constant(&nested(open, close, allowed)), Ok(json!(true)));
        assert!(
            Env::new().compile(&nested(open, close, 5000)).unwrap_err().to_string().contains("recursion")
        );
    }
    assert_eq!(constant(&format!("[1]{}.size()", ".map(x, x)".repeat(245))), Ok(json!(1)));
    assert_eq!(constant(&nested("", " && true", 5000)), Ok(json!(true)));
}

#[test]
fn expensive_expressions_stop_at_the_cost_limit() {
    let text = json!("a".repeat(100_000));
    for source in [
        "lists.range(1000).all(a, lists.range(1000).all(b, true)) || true".to_owned(),
        "lists.range(9000000000000)".to_owned(),
        "self.replace('a', self)".to_owned(),
        "lists.range(2000).map(x, self).join()".to_owned(),
        "self.matches('(a{99}){99}b')".to_owned(),
        "''.matches('((){1000}){1000}' + '')".to_owned(),
        format!("''.matches(r'(?i){}' + '')", r"[\x00-\x{10FFFF}]".repeat(1000)),
        format!("''.matches(r'{}' + '')", r"\pL".repeat(5000)),
        "lists.range(999).all(n, !''.matches('(a{99}){99}' + string(n)))".to_owned(),
        "lists.range(99).all(n, duration(self) > duration('0'))".to_owned(),
        format!("[self]{}", ".map(x, x + x)".repeat(40)),
        format!("[self]{}", ".map(x, [x, x])".repeat(40)),
    ] {
        assert_eq!(eval(&source, &Decl::dynamic(), &text), Err(EvalError::CostLimit), "{source}");
    }
    let program = Env::new().compile("lists.range(100).size()").unwrap();
    assert_eq!(program.eval(&Bindings::new(), &mut Budget::new(50)), Err(EvalError::BudgetExhausted));
}

#[test]
fn the_estimate_follows_the_bounds_of_the_schema() {
    let estimate = |schema: Value| {
        let env = Env::new().variable("self", Decl::from_schema(&schema, false).unwrap());
        env.compile("self.all(x, x == 5)").unwrap().max_cost()
    };
    assert_eq!(estimate(json!({"type": "array", "maxItems": 10, "items": {"type": "integer"}})), 52);
    assert_eq!(estimate(json!({"type": "array", "items": {"type": "integer"}})), 7_864_317);
}

#[test]
fn variables_are_lazy_and_the_authorizer_sees_the_check() {
    struct OnlyBuilder;
    impl Authorizer for OnlyBuilder {
        fn authorize(&self, principal: &Principal, check: &AccessCheck) -> Decision {
            let allowed = principal.name == "system:serviceaccount:ci:builder"
                && check.resource == "pods"
                && check.verb == "get";
            Decision { allowed, ..Decision::default() }
        }
    }
    let env = Env::new().authorizer().composition();
    let broken = env.compile("1 / 0 == 1").unwrap();
    let may = env
        .compile(
            "authorizer.serviceAccount('ci', 'builder').group('').resource('pods').check('get').allowed()",
        )
        .unwrap();
    let env = env.composited("broken", Type::Bool).composited("may", Type::Bool);
    let program = env
        .compile("variables.may && variables.may && !authorizer.requestResource.check('get').allowed()")
        .unwrap();
    let (user, request) = (Principal::default(), AccessCheck::default());
    let bindings = Bindings::new()
        .authorizer(&OnlyBuilder, &user, &request)
        .composited("broken", &broken)
        .composited("may", &may);
    let mut budget = Budget::new(800_000);
    assert_eq!(program.eval(&bindings, &mut budget).unwrap().as_bool(), Some(true));
    assert!(budget.remaining() < 100_000);
}

fn is_match(pattern: &str, text: &str) -> Result<bool, EvalError> {
    Pattern::is_match(pattern, text, &mut Budget::new(cel::PER_CALL_LIMIT))
}

#[test]
fn patterns_match_as_in_go() {
    for (pattern, matching, other) in [
        (r"^\d+$", "12", "١٢"),
        (r"^\s$", "\x0c", "\x0b"),
        (r"a\b", "aé", "ab"),
        (r"^[\w-.]{1,253}$", "a-b.c", "é"),
        (r"^[[a]&&$", "[&&", "b&&"),
        (r"^{a}\<a{,2}$", "{a}<a{,2}", "{a}<aa"),
        (r"^[[:alpha:]][[:^digit:]]\Q.*\E+$", "ab.**", "a1.*"),
        (r"^[^]a]$", "b", "]"),
        (r"^a$", "a", "a\n"),
        (r"(?m)^a$", "b\na\n", "ba"),
        (r"^.(?s:.)$", "a\n", "\na"),
        (r"^(?i)k(?-i)k$", "\u{212a}k", "kK"),
        (r"^((?i)a|b)c$", "Bc", "bC"),
        (r"^(?i)[^a]\W$", "b-", "A-"),
        (r"^\p{Greek}\PL\p{^Lu}\p{Zl}$", "α1a\u{2028}", "α1A\u{2028}"),
        (r"^\101\x42\x{43}[\x{D800}-\x{DFFF}]?$", "ABC", "ABC\u{e000}"),
        (r"^(?P<a>a*)*(?:b{2,3}){2,}$", "aabbbbb", "abbb"),
    ] {
        assert_eq!(
            (is_match(pattern, matching), is_match(pattern, other)),
            (Ok(true), Ok(false)),
            "{pattern}"
        );
    }
    let lines = r"
        'abab'.find('a|ab') == 'a' && 'xaab'.find('a+?') == 'a' && 'xaab'.find('(?U)a+?') == 'aa' && 'ab'.find('b*') == ''
        'baaéa'.findAll('a*') == ['', 'aa', 'a'] && 'aaa'.findAll('^a') == ['a'] && 'a b c'.findAll(r'\b\w', 2) == ['a', 'b']
    ";
    assert_all_hold(lines, &Decl::dynamic(), &Value::Null);
}

#[test]
fn malformed_patterns_are_reported_as_in_go() {
    for (pattern, message) in [
        ("(a", "missing closing ): `(a`"),
        ("a)", "unexpected ): `a)`"),
        ("a[b", "missing closing ]: `[b`"),
        ("*", "missing argument to repetition operator: `*`"),
        ("a**", "invalid nested repetition operator: `**`"),
        ("a*+?", "invalid nested repetition operator: `*+?`"),
        (r"a\", "trailing backslash at end of expression: ``"),
        ("a{2,1}", "invalid repeat count: `{2,1}`"),
        ("[b-a]", "invalid character class range: `b-a`"),
        (r"\p{None}", r"invalid character class range: `\p{None}`"),
        (r"(a)\1", r"invalid escape sequence: `\1`"),
        ("(?!a)", "invalid or unsupported Perl syntax: `(?!`"),
    ] {
        assert_eq!(is_match(pattern, ""), Err(EvalError::Failed(format!("error parsing regexp: {message}"))));
    }
    assert!(is_match(&"(".repeat(10_000), "").unwrap_err().to_string().contains("nests too deeply"));
}

#[test]
fn ordinary_patterns_cost_little() {
    for (pattern, text) in [
        (r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{0,256}$", "Größe".to_owned()),
        (r"(?i)^[\s\S]{0,1000}$", "text".to_owned()),
        (r"^([a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?\.){0,126}[a-z]{1,63}$", "example.com".to_owned()),
        (r"^(.{1,1000}\n)*$", "a line of text\n".repeat(5000)),
    ] {
        assert_eq!(Pattern::is_match(pattern, &text, &mut Budget::new(100_000)), Ok(true), "{pattern}");
    }
}

#[test]
fn an_interrupt_stops_an_evaluation_and_leaves_no_verdict() {
    /// Ends the request in the middle of an evaluation.
    struct HangsUp(Interrupt, std::sync::atomic::AtomicUsize);
    impl Authorizer for HangsUp {
        fn authorize(&self, _: &Principal, _: &AccessCheck) -> Decision {
            self.0.trigger();
            self.1.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            Decision::default()
        }
    }
    let (env, check) = (Env::new().authorizer(), "authorizer.requestResource.check('get').allowed()");
    let source = format!("{check} || lists.range(9999).exists(n, n < 0) || {check} || true");
    let (program, authorizer) = (env.compile(&source).unwrap(), HangsUp(Interrupt::default(), 0.into()));
    let (user, request) = (Principal::default(), AccessCheck::default());
    let bindings = Bindings::new().authorizer(&authorizer, &user, &request);
    authorizer.0.scope(|| {
        let result = program.eval(&bindings, &mut Budget::new(cel::RUNTIME_COST_BUDGET));
        assert_eq!(result, Err(EvalError::Interrupted(Interrupted)));
        assert_eq!(is_match("^interrupted$", "interrupted"), Err(EvalError::Interrupted(Interrupted)));
        assert!(env.compile("''.matches('a')").is_ok() && env.compile("''.matches('(')").is_err());
    });
    assert_eq!(authorizer.1.into_inner(), 1);
    assert_eq!(is_match("^interrupted$", "interrupted"), Ok(true));
}

#[test]
fn device_selectors_see_typed_attributes_by_domain() {
    let published = json!({
        "attributes": {"model": {"string": "a"}, "firmware": {"version": "1.10.0"}, "pci.io/bus": {"int": 3}},
        "capacity": {"memory": {"value": "8Gi"}},
    });
    let device = cel::device::Device::new("gpu.io", &published);
    let matches = |source| device.matches(&cel::device::compile(source).unwrap(), &mut Budget::new(1000));
    for source in [
        "device.driver == 'gpu.io' && !device.allowMultipleAllocations && device.attributes['pci.io'].bus == 3",
        "cel.bind(own, device.attributes['gpu.io'], own.model == 'a' && own.firmware.isGreaterThan(semver('1.9.0')))",
        "device.capacity['gpu.io'].memory.compareTo(quantity('8192Mi')) == 0",
        "!has(device.attributes['other.io'].model) && !('other.io' in device.attributes)",
    ] {
        assert_eq!(matches(source), Ok(true), "{source}");
        assert!(cel::device::compile(source).unwrap().max_cost() < 1000, "{source}");
    }
    assert_eq!(
        matches("device.attributes['other.io'].model == 'a'").unwrap_err().to_string(),
        "no such key: model"
    );
    assert!(cel::device::compile("device.model == 'a'").is_err());
    assert!(Env::new().compile("cel.bind(x, true, x)").is_err());
}
