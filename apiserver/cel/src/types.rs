//! Static types and their unification.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The static type of an expression.
#[derive(Clone, Debug, PartialEq)]
pub enum Type {
    /// Known only at run time.
    Dyn,
    /// The type of `null`.
    Null,
    /// `bool`
    Bool,
    /// `int`
    Int,
    /// `uint`
    Uint,
    /// `double`
    Double,
    /// `string`
    String,
    /// `bytes`
    Bytes,
    /// `google.protobuf.Duration`
    Duration,
    /// `google.protobuf.Timestamp`
    Timestamp,
    /// A list of elements.
    List(Arc<Type>),
    /// A map from keys to values.
    Map(Arc<Type>, Arc<Type>),
    /// A value that may be absent.
    Optional(Arc<Type>),
    /// An object with declared fields.
    Object(Arc<Fields>),
    /// A type of a library, such as `net.IP`, or of an object initializer, such as `Object.spec`.
    Named(Arc<str>),
    /// A type parameter in the signature of a function, or the unconstrained element type of `[]`.
    Parameter(usize),
}

/// The fields of an object type, by their escaped names.
#[derive(Debug)]
pub struct Fields(pub(crate) BTreeMap<String, Type>);

/// Compares the field names only, which takes time independent of the depth of the schema.
impl PartialEq for Fields {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other) || self.0.keys().eq(other.0.keys())
    }
}

/// The types bound to the parameters of a signature.
pub(crate) type Substitution = [Option<Type>; 2];

impl Type {
    pub(crate) const UNCONSTRAINED: Self = Self::Parameter(0);

    /// Returns the type of a list of `element`.
    pub fn list(element: Self) -> Self {
        Self::List(Arc::new(element))
    }

    /// Returns the type of a map.
    pub fn map(key: Self, value: Self) -> Self {
        Self::Map(Arc::new(key), Arc::new(value))
    }

    /// Returns the type with the given name.
    pub fn named(name: &str) -> Self {
        Self::Named(name.into())
    }

    pub(crate) fn optional(value: Self) -> Self {
        Self::Optional(Arc::new(value))
    }

    /// Returns the most general of two compatible types, or `None` if they are incompatible.
    pub(crate) fn join(&self, other: &Self) -> Option<Self> {
        let nullable = |ty: &Self| {
            matches!(
                ty,
                Self::Object(_) | Self::Named(_) | Self::Optional(_) | Self::Duration | Self::Timestamp
            )
        };
        Some(match (self, other) {
            (Self::Parameter(_), ty) | (ty, Self::Parameter(_)) => ty.clone(),
            (Self::Dyn, _) | (_, Self::Dyn) => Self::Dyn,
            (Self::Null, ty) | (ty, Self::Null) if nullable(ty) => ty.clone(),
            (Self::List(a), Self::List(b)) => Self::list(a.join(b)?),
            (Self::Optional(a), Self::Optional(b)) => Self::optional(a.join(b)?),
            (Self::Map(a, x), Self::Map(b, y)) => Self::map(a.join(b)?, x.join(y)?),
            (a, b) if a == b => a.clone(),
            _ => return None,
        })
    }

    /// Returns whether a parameter of this type accepts `argument`, and binds its type parameters.
    pub(crate) fn accepts(&self, argument: &Self, bound: &mut Substitution) -> bool {
        match (self, argument) {
            (Self::Parameter(index), _) => {
                bound[*index] = bound[*index].as_ref().unwrap_or(argument).join(argument);
                bound[*index].is_some()
            }
            (Self::List(a), Self::List(b)) | (Self::Optional(a), Self::Optional(b)) => a.accepts(b, bound),
            (Self::Map(a, x), Self::Map(b, y)) => a.accepts(b, bound) && x.accepts(y, bound),
            _ => self.join(argument).is_some(),
        }
    }

    pub(crate) fn substitute(&self, bound: &Substitution) -> Self {
        match self {
            Self::Parameter(index) => bound[*index].clone().unwrap_or(Self::UNCONSTRAINED),
            Self::List(element) => Self::list(element.substitute(bound)),
            Self::Optional(value) => Self::optional(value.substitute(bound)),
            Self::Map(key, value) => Self::map(key.substitute(bound), value.substitute(bound)),
            other => other.clone(),
        }
    }

    /// Returns whether the type can be written with at most `allowance` names. Without such a limit,
    /// `x.map(a, {a: a})` doubles the size of a type at each repetition.
    pub(crate) fn fits(&self, allowance: &mut usize) -> bool {
        let Some(rest) = allowance.checked_sub(1) else { return false };
        *allowance = rest;
        match self {
            Self::List(inner) | Self::Optional(inner) => inner.fits(allowance),
            Self::Map(key, value) => key.fits(allowance) && value.fits(allowance),
            _ => true,
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dyn | Self::Parameter(_) => "dyn",
            Self::Null => "null",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Duration => "duration",
            Self::Timestamp => "timestamp",
            Self::Object(_) => "object",
            Self::Named(name) => name,
            Self::List(element) => return write!(f, "list({element})"),
            Self::Map(key, value) => return write!(f, "map({key}, {value})"),
            Self::Optional(value) => return write!(f, "optional_type({value})"),
        })
    }
}
