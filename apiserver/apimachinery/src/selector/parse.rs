//! Lexer and parser for the string form of a label selector.

use super::error::SelectorError;
use super::requirement::{Operator, Requirement, joined};
use crate::names;
use crate::status::quote;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token<'a> {
    End,
    Comma,
    Open,
    Close,
    Not,
    Equals,
    DoubleEquals,
    NotEquals,
    Greater,
    Less,
    Word(&'a str),
}

impl<'a> Token<'a> {
    fn text(self) -> &'a str {
        match self {
            Self::End => "",
            Self::Comma => ",",
            Self::Open => "(",
            Self::Close => ")",
            Self::Not => "!",
            Self::Equals => "=",
            Self::DoubleEquals => "==",
            Self::NotEquals => "!=",
            Self::Greater => ">",
            Self::Less => "<",
            Self::Word(word) => word,
        }
    }
}

struct Parser<'a> {
    rest: &'a str,
}

pub(super) fn parse(text: &str) -> Result<Vec<Requirement>, SelectorError> {
    let mut parser = Parser { rest: text };
    let mut requirements = Vec::new();
    loop {
        match parser.peek() {
            Token::End => return Ok(requirements),
            Token::Word(_) | Token::Not => {}
            other => return fail(other, ", expected: !, identifier, or 'end of string'"),
        }
        let requirement = parser
            .requirement()
            .map_err(|error| SelectorError(format!("unable to parse requirement: {error}")))?;
        requirements.push(requirement);
        match parser.next() {
            Token::End => return Ok(requirements),
            Token::Comma => match parser.peek() {
                Token::Word(_) | Token::Not => {}
                other => return fail(other, ", expected: identifier after ','"),
            },
            other => return fail(other, ", expected: ',' or 'end of string'"),
        }
    }
}

fn fail<T>(found: Token<'_>, expected: &str) -> Result<T, SelectorError> {
    Err(SelectorError(format!("found '{}'{expected}", found.text())))
}

impl<'a> Parser<'a> {
    fn next(&mut self) -> Token<'a> {
        let (token, rest) = lex(self.rest);
        self.rest = rest;
        token
    }

    fn peek(&self) -> Token<'a> {
        lex(self.rest).0
    }

    fn requirement(&mut self) -> Result<Requirement, SelectorError> {
        let negated = self.peek() == Token::Not;
        if negated {
            self.next();
        }
        let key = match self.next() {
            Token::Word(word) => word,
            other => return fail(other, ", expected: identifier"),
        };
        if let Some(reason) = joined(&names::qualified_name(key)) {
            return Err(SelectorError(format!("<nil>: Invalid value: {}: {reason}", quote(key))));
        }
        if negated {
            return Requirement::new(key, Operator::DoesNotExist, Vec::new());
        }
        if matches!(self.peek(), Token::End | Token::Comma) {
            return Requirement::new(key, Operator::Exists, Vec::new());
        }
        let operator = match self.next() {
            Token::Equals => Operator::Equals,
            Token::DoubleEquals => Operator::DoubleEquals,
            Token::NotEquals => Operator::NotEquals,
            Token::Greater => Operator::GreaterThan,
            Token::Less => Operator::LessThan,
            Token::Word("in") => Operator::In,
            Token::Word("notin") => Operator::NotIn,
            other => return fail(other, ", expected: in, notin, =, ==, !=, gt, lt"),
        };
        let values = match operator {
            Operator::In | Operator::NotIn => self.values()?,
            _ => vec![self.exact_value()?],
        };
        Requirement::new(key, operator, values)
    }

    fn exact_value(&mut self) -> Result<String, SelectorError> {
        if matches!(self.peek(), Token::End | Token::Comma) {
            return Ok(String::new());
        }
        match self.next() {
            Token::Word(word) => Ok(word.to_owned()),
            other => fail(other, ", expected: identifier"),
        }
    }

    /// Parses a parenthesized value list. An omitted value is the empty string.
    fn values(&mut self) -> Result<Vec<String>, SelectorError> {
        match self.next() {
            Token::Open => {}
            other => return fail(other, " expected: '('"),
        }
        let mut values = Vec::new();
        loop {
            if let Token::Word(word) = self.peek() {
                self.next();
                values.push(word.to_owned());
            } else {
                values.push(String::new());
            }
            match self.next() {
                Token::Comma => {}
                Token::Close => return Ok(values),
                other => return fail(other, ", expected: ',' or ')'"),
            }
        }
    }
}

fn lex(text: &str) -> (Token<'_>, &str) {
    let text = text.trim_start_matches([' ', '\t', '\r', '\n']);
    let token = match text.as_bytes() {
        [] => Token::End,
        [b'=', b'=', ..] => Token::DoubleEquals,
        [b'=', ..] => Token::Equals,
        [b'!', b'=', ..] => Token::NotEquals,
        [b'!', ..] => Token::Not,
        [b',', ..] => Token::Comma,
        [b'(', ..] => Token::Open,
        [b')', ..] => Token::Close,
        [b'>', ..] => Token::Greater,
        [b'<', ..] => Token::Less,
        _ => {
            let special =
                |c: char| matches!(c, '=' | '!' | '(' | ')' | ',' | '>' | '<' | ' ' | '\t' | '\r' | '\n');
            Token::Word(&text[..text.find(special).unwrap_or(text.len())])
        }
    };
    (token, &text[token.text().len()..])
}
