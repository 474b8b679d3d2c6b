//! Splits an expression into tokens, following the lexical grammar of the CEL specification.

use crate::ast::{Issue, Literal};

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Token {
    Literal(Literal),
    /// The magnitude of an integer. Its valid range depends on the sign before it.
    Int(u64),
    Ident(String),
    /// A field name in backticks, which can contain characters that an identifier cannot.
    QuotedField(String),
    Symbol(&'static str),
    End,
}

const SYMBOLS: [&str; 24] = [
    "==", "!=", "<=", ">=", "&&", "||", "<", ">", "!", "+", "-", "*", "/", "%", "?", ":", ".", ",", "(", ")",
    "[", "]", "{", "}",
];

/// Returns the tokens with their character offsets. The last token is [`Token::End`].
pub(crate) fn tokenize(source: &[char]) -> Result<Vec<(Token, usize)>, Issue> {
    let mut lexer = Lexer { source, at: 0 };
    let mut tokens = Vec::new();
    loop {
        lexer.take_while(|c| c.is_ascii_whitespace());
        if lexer.eat("//") {
            lexer.take_while(|c| c != '\n');
            continue;
        }
        let offset = lexer.at;
        if offset >= source.len() {
            tokens.push((Token::End, offset));
            return Ok(tokens);
        }
        let token = lexer.token().ok_or_else(|| {
            let text: String = source[offset..lexer.at.clamp(offset + 1, source.len())].iter().collect();
            Issue { offset, message: format!("Syntax error: token recognition error at: '{text}'") }
        })?;
        tokens.push((token, offset));
    }
}

struct Lexer<'s> {
    source: &'s [char],
    at: usize,
}

impl Lexer<'_> {
    fn peek(&self, ahead: usize) -> char {
        self.source.get(self.at + ahead).copied().unwrap_or('\0')
    }

    fn next(&mut self) -> Option<char> {
        let c = *self.source.get(self.at)?;
        self.at += 1;
        Some(c)
    }

    fn eat(&mut self, text: &str) -> bool {
        let found = text.chars().enumerate().all(|(index, c)| self.peek(index) == c);
        if found {
            self.at += text.len();
        }
        found
    }

    fn take_while(&mut self, accept: impl Fn(char) -> bool) -> String {
        let text: String = self.source[self.at..].iter().take_while(|c| accept(**c)).collect();
        self.at += text.chars().count();
        text
    }

    fn token(&mut self) -> Option<Token> {
        let first = self.peek(0);
        if first.is_ascii_digit() || (first == '.' && self.peek(1).is_ascii_digit()) {
            return self.number();
        }
        if self.eat("`") {
            let name = self.take_while(|c| c.is_ascii_alphanumeric() || "_.-/ ".contains(c));
            return (self.eat("`") && !name.is_empty()).then_some(Token::QuotedField(name));
        }
        let word = self.take_while(|c| c.is_ascii_alphanumeric() || c == '_');
        let prefix = word.to_ascii_lowercase();
        if matches!(self.peek(0), '"' | '\'') && matches!(&*prefix, "" | "r" | "b" | "br") {
            return self.string(prefix.contains('r'), prefix.contains('b')).map(Token::Literal);
        }
        Some(match &*word {
            "" => Token::Symbol(SYMBOLS.into_iter().find(|symbol| self.eat(symbol))?),
            "true" | "false" => Token::Literal(Literal::Bool(word == "true")),
            "null" => Token::Literal(Literal::Null),
            "in" => Token::Symbol("in"),
            _ => Token::Ident(word),
        })
    }

    fn number(&mut self) -> Option<Token> {
        let radix = if self.eat("0x") { 16 } else { 10 };
        let start = self.at;
        let digits = self.take_while(|c| c.is_digit(radix));
        if radix == 10 {
            if self.peek(1).is_ascii_digit() && self.eat(".") {
                self.take_while(|c| c.is_ascii_digit());
            }
            let sign = usize::from(matches!(self.peek(1), '+' | '-'));
            if matches!(self.peek(0), 'e' | 'E') && self.peek(1 + sign).is_ascii_digit() {
                self.at += 1 + sign;
                self.take_while(|c| c.is_ascii_digit());
            }
            if self.at > start + digits.len() {
                let value: f64 = self.source[start..self.at].iter().collect::<String>().parse().ok()?;
                return value.is_finite().then_some(Token::Literal(Literal::Double(value)));
            }
        }
        let value = u64::from_str_radix(&digits, radix).ok()?;
        Some(if self.eat("u") || self.eat("U") {
            Token::Literal(Literal::Uint(value))
        } else {
            Token::Int(value)
        })
    }

    fn string(&mut self, raw: bool, bytes: bool) -> Option<Literal> {
        let quote = ["'''", "\"\"\"", "'", "\""].into_iter().find(|quote| self.eat(quote))?;
        let mut out = Vec::new();
        while !self.eat(quote) {
            let c = match self.next()? {
                '\n' | '\r' if quote.len() == 1 => return None,
                '\\' if !raw => {
                    let code = self.escape(bytes)?;
                    if bytes {
                        out.push(u8::try_from(code).ok()?);
                        continue;
                    }
                    char::from_u32(code)?
                }
                c => c,
            };
            out.extend(c.encode_utf8(&mut [0; 4]).bytes());
        }
        Some(if bytes {
            Literal::Bytes(out.into())
        } else {
            Literal::String(String::from_utf8(out).ok()?.into())
        })
    }

    fn escape(&mut self, bytes: bool) -> Option<u32> {
        let (initial, digits, radix) = match self.next()? {
            'x' | 'X' => (0, 2, 16),
            'u' if !bytes => (0, 4, 16),
            'U' if !bytes => (0, 8, 16),
            c @ '0'..='3' => (c.to_digit(8)?, 2, 8),
            c @ ('\\' | '\'' | '"' | '`' | '?') => return Some(c.into()),
            // These letters stand for the consecutive control characters from BEL.
            c => return "abtnvfr".find(c).map(|index| 7 + index as u32),
        };
        (0..digits).try_fold(initial, |code, _| Some(code * radix + self.next()?.to_digit(radix)?))
    }
}
