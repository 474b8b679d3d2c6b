//! Field selectors: equality tests on a kind's selectable fields. The upstream counterpart is
//! `k8s.io/apimachinery/pkg/fields`.

use std::fmt;

use super::error::SelectorError;

/// A conjunction of field requirements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    requirements: Vec<FieldRequirement>,
}

/// One requirement of a field selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldRequirement {
    /// The field, such as `metadata.name`.
    pub field: String,
    /// `true` for `=`, `false` for `!=`.
    pub equals: bool,
    /// The value to compare with.
    pub value: String,
}

impl FieldSelector {
    /// Returns a selector that matches everything.
    pub fn everything() -> Self {
        Self::default()
    }

    /// Returns a selector for `field=value`.
    pub fn equals(field: &str, value: &str) -> Self {
        let requirement = FieldRequirement { field: field.into(), equals: true, value: value.into() };
        Self { requirements: vec![requirement] }
    }

    /// Parses `a=b,c==d,e!=f`. In values, a backslash escapes a comma, an equals sign or a backslash.
    pub fn parse(text: &str) -> Result<Self, SelectorError> {
        let mut requirements = Vec::new();
        for term in split_terms(text) {
            if term.is_empty() {
                continue;
            }
            let (field, equals, value) = split_term(term).ok_or_else(|| {
                SelectorError(format!("invalid selector: '{text}'; can't understand '{term}'"))
            })?;
            let value = unescape(value)?;
            requirements.push(FieldRequirement { field: field.to_owned(), equals, value });
        }
        requirements.sort_by(|a, b| a.field.cmp(&b.field));
        Ok(Self { requirements })
    }

    /// Returns whether the selector matches everything.
    pub fn is_everything(&self) -> bool {
        self.requirements.is_empty()
    }

    /// Returns the requirements, sorted by field.
    pub fn requirements(&self) -> &[FieldRequirement] {
        &self.requirements
    }

    /// Returns the value that the selector requires a field to equal, if any. This turns a list by name into
    /// a single read.
    pub fn exact(&self, field: &str) -> Option<&str> {
        let found = self.requirements.iter().find(|r| r.equals && r.field == field)?;
        Some(&found.value)
    }

    /// Returns whether the selector matches the fields that `field` looks up. An absent field is empty.
    pub fn matches<'a>(&self, field: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.requirements.iter().all(|r| (field(&r.field).unwrap_or_default() == r.value) == r.equals)
    }
}

impl fmt::Display for FieldSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, r) in self.requirements.iter().enumerate() {
            let comma = if i > 0 { "," } else { "" };
            let operator = if r.equals { "=" } else { "!=" };
            let value = r.value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
            write!(f, "{comma}{}{operator}{value}", r.field)?;
        }
        Ok(())
    }
}

fn split_terms(text: &str) -> Vec<&str> {
    let mut terms = Vec::new();
    let mut start = 0;
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            ',' => {
                terms.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    terms.push(&text[start..]);
    terms
}

fn split_term(term: &str) -> Option<(&str, bool, &str)> {
    let at = term.find('=')?;
    let (field, rest) = term.split_at(at);
    if let Some(field) = field.strip_suffix('!') {
        Some((field, false, &rest[1..]))
    } else {
        Some((field, true, rest.strip_prefix("==").unwrap_or(&rest[1..])))
    }
}

fn unescape(value: &str) -> Result<String, SelectorError> {
    let invalid = |what: String| SelectorError(format!("invalid field selector: {what}"));
    let mut plain = String::with_capacity(value.len());
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(c @ ('\\' | ',' | '=')) => plain.push(c),
                Some(c) => return Err(invalid(format!("unescaped character in value: {c}"))),
                None => return Err(invalid(format!("unterminated escape in value: {value}"))),
            },
            ',' | '=' => return Err(invalid(format!("unescaped character in value: {c}"))),
            c => plain.push(c),
        }
    }
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(selector: &str, name: &str, matching: bool) {
        let selector = FieldSelector::parse(selector).expect(selector);
        let field = |field: &str| (field == "metadata.name").then_some(name);
        assert_eq!(selector.matches(field), matching, "{selector} on {name}");
        assert_eq!(FieldSelector::parse(&selector.to_string()).as_ref(), Ok(&selector));
    }

    #[test]
    fn fields_are_compared_exactly() {
        check("", "a", true);
        check("metadata.name=a", "a", true);
        check("metadata.name==a,", "b", false);
        check("metadata.name!=a", "b", true);
        check("metadata.name=a,spec.nodeName=", "a", true);
        check(r"metadata.name=a\,b\=c\\", r"a,b=c\", true);
        let exact = FieldSelector::parse("metadata.name=a,x!=y").expect("valid");
        assert_eq!((exact.exact("metadata.name"), exact.exact("x")), (Some("a"), None));
    }

    #[test]
    fn malformed_selectors_are_rejected() {
        let error = FieldSelector::parse("a=b,c").expect_err("no operator");
        assert_eq!(error.to_string(), "invalid selector: 'a=b,c'; can't understand 'c'");
        assert!(FieldSelector::parse(r"a=\x").is_err());
        assert!(FieldSelector::parse("a=b=c").is_err());
    }
}
