//! The signatures of all functions and operators.

use std::collections::HashMap;
use std::sync::LazyLock;

use crate::library::format;
use crate::types::Type;

/// One line per signature: names, parameter types, result type.
///
/// A name with a leading dot is a method, whose receiver is the first parameter. `A` and `B` are type parameters.
/// A line that ends with `for` and a list of types is repeated with each of them in place of `$`.
const SIGNATURES: &str = "
    !_ : bool -> bool
    -_ : $ -> $ for int double
    _?_:_ : bool A A -> A
    _==_ _!=_ : A A -> bool
    _<_ _<=_ _>_ _>=_ : $ $ -> bool for bool string bytes duration timestamp
    _<_ _<=_ _>_ _>=_ : int $ -> bool for int uint double
    _<_ _<=_ _>_ _>=_ : uint $ -> bool for int uint double
    _<_ _<=_ _>_ _>=_ : double $ -> bool for int uint double
    _+_ : $ $ -> $ for int uint double string bytes duration list<A>
    _+_ _-_ : timestamp duration -> timestamp
    _+_ : duration timestamp -> timestamp
    _-_ : $ $ -> $ for int uint double duration
    _-_ : timestamp timestamp -> duration
    _*_ _/_ : $ $ -> $ for int uint double
    _%_ : $ $ -> $ for int uint
    @in : A $ -> bool for list<A> map<A,B>
    _[_] : list<A> int -> A
    _[_] : map<A,B> A -> B
    _[?_] : list<A> int -> optional<A>
    _[?_] : map<A,B> A -> optional<B>
    _[_] _[?_] : optional<list<A>> int -> optional<A>
    _[_] _[?_] : optional<map<A,B>> A -> optional<B>

    size .size : $ -> int for string bytes list<A> map<A,B>
    type : A -> type
    dyn : A -> dyn
    bool : $ -> bool for bool string
    int : $ -> int for int uint double string duration timestamp
    uint : $ -> uint for int uint double string
    double : $ -> double for int uint double string
    string : $ -> string for bool int uint double string bytes duration timestamp net.IP net.CIDR
    bytes : $ -> bytes for string bytes
    duration : $ -> duration for string duration
    timestamp : $ -> timestamp for string int timestamp
    .getFullYear .getMonth .getDayOfYear .getDayOfMonth .getDate .getDayOfWeek : timestamp -> int
    .getFullYear .getMonth .getDayOfYear .getDayOfMonth .getDate .getDayOfWeek : timestamp string -> int
    .getHours .getMinutes .getSeconds .getMilliseconds : $ -> int for timestamp duration
    .getHours .getMinutes .getSeconds .getMilliseconds : timestamp string -> int

    optional.of optional.ofNonZeroValue : A -> optional<A>
    optional.none : -> optional<A>
    optional.unwrap .unwrapOpt : list<optional<A>> -> list<A>
    .hasValue : optional<A> -> bool
    .value : optional<A> -> A
    .or : optional<A> optional<A> -> optional<A>
    .orValue : optional<A> A -> A
    .first .last : list<A> -> optional<A>

    .contains .startsWith .endsWith .matches matches : string string -> bool
    .charAt .substring : string int -> string
    .substring : string int int -> string
    .indexOf .lastIndexOf : string string -> int
    .indexOf .lastIndexOf : string string int -> int
    .lowerAscii .upperAscii .trim strings.quote jsonpatch.escapeKey : string -> string
    .replace : string string string -> string
    .replace : string string string int -> string
    .split .findAll : string string -> list<string>
    .split .findAll : string string int -> list<string>
    .find : string string -> string
    .join : list<string> -> string
    .join : list<string> string -> string
    .format : string list<dyn> -> string

    .isSorted : list<$> -> bool for bool int uint double string bytes duration timestamp
    .min .max : list<$> -> $ for bool int uint double string bytes duration timestamp
    .sort : list<$> -> list<$> for bool int uint double string bytes duration timestamp
    .sum : list<$> -> $ for int uint double duration
    .indexOf .lastIndexOf : list<A> A -> int
    .includes : dyn dyn -> bool
    .distinct .reverse : list<A> -> list<A>
    .slice : list<A> int int -> list<A>
    .flatten : list<list<A>> -> list<A>
    .flatten : list<dyn> int -> list<dyn>
    lists.range : int -> list<int>
    sets.contains sets.equivalent sets.intersects : list<A> list<A> -> bool

    isURL isQuantity isIP isCIDR isSemver ip.isCanonical : string -> bool
    url : string -> kubernetes.URL
    .getScheme .getHost .getHostname .getPort .getEscapedPath : kubernetes.URL -> string
    .getQuery : kubernetes.URL -> map<string,list<string>>

    quantity : string -> kubernetes.Quantity
    sign .asInteger : kubernetes.Quantity -> int
    .isInteger : kubernetes.Quantity -> bool
    .asApproximateFloat : kubernetes.Quantity -> double
    .add .sub : kubernetes.Quantity $ -> kubernetes.Quantity for kubernetes.Quantity int
    .isGreaterThan .isLessThan : $ $ -> bool for kubernetes.Quantity kubernetes.Semver
    .compareTo : $ $ -> int for kubernetes.Quantity kubernetes.Semver
    semver : string -> kubernetes.Semver
    semver : string bool -> kubernetes.Semver
    isSemver : string bool -> bool
    .major .minor .patch : kubernetes.Semver -> int

    ip : string -> net.IP
    .family : net.IP -> int
    .isUnspecified .isLoopback .isLinkLocalMulticast .isLinkLocalUnicast .isGlobalUnicast : net.IP -> bool
    cidr : string -> net.CIDR
    .containsIP : net.CIDR $ -> bool for string net.IP
    .containsCIDR : net.CIDR $ -> bool for string net.CIDR
    .ip : net.CIDR -> net.IP
    .masked : net.CIDR -> net.CIDR
    .prefixLength : net.CIDR -> int

    format.named : string -> optional<kubernetes.NamedFormat>
    .validate : kubernetes.NamedFormat string -> optional<list<string>>

    .path : Authorizer string -> PathCheck
    .group : Authorizer string -> GroupCheck
    .serviceAccount : Authorizer string string -> Authorizer
    .resource : GroupCheck string -> ResourceCheck
    .subresource .namespace .name .fieldSelector .labelSelector : ResourceCheck string -> ResourceCheck
    .check : $ string -> Decision for PathCheck ResourceCheck
    .allowed .errored : Decision -> bool
    .reason .error : Decision -> string
";

pub(crate) struct Overload {
    pub(crate) member: bool,
    pub(crate) parameters: Vec<Type>,
    pub(crate) result: Type,
}

static OVERLOADS: LazyLock<HashMap<String, Vec<Overload>>> = LazyLock::new(|| {
    let formats = format::FORMATS.map(|(name, _)| format!("format.{name} : -> kubernetes.NamedFormat"));
    let mut table: HashMap<String, Vec<Overload>> = HashMap::new();
    for line in SIGNATURES.lines().chain(formats.iter().map(String::as_str)) {
        let Some((names, signature)) = line.split_once(" : ") else { continue };
        let (signature, instances) = signature.split_once(" for ").unwrap_or((signature, "$"));
        for instance in instances.split(' ') {
            let signature = signature.replace('$', instance);
            let Some((parameters, result)) = signature.split_once("-> ") else { continue };
            for name in names.split_whitespace() {
                table.entry(name.trim_start_matches('.').to_owned()).or_default().push(Overload {
                    member: name.starts_with('.'),
                    parameters: parameters.split_whitespace().map(parse_type).collect(),
                    result: parse_type(result),
                });
            }
        }
    }
    table
});

pub(crate) fn overloads(name: &str) -> &'static [Overload] {
    OVERLOADS.get(name).map_or(&[], Vec::as_slice)
}

fn parse_type(text: &str) -> Type {
    if let Some((outer, inner)) = text.strip_suffix('>').and_then(|text| text.split_once('<')) {
        return match (outer, inner.split_once(',')) {
            ("map", Some((key, value))) => Type::map(parse_type(key), parse_type(value)),
            ("list", _) => Type::list(parse_type(inner)),
            _ => Type::optional(parse_type(inner)),
        };
    }
    let simple = [
        Type::Dyn,
        Type::Bool,
        Type::Int,
        Type::Uint,
        Type::Double,
        Type::String,
        Type::Bytes,
        Type::Duration,
        Type::Timestamp,
    ];
    match text {
        "A" => Type::Parameter(0),
        "B" => Type::Parameter(1),
        "Authorizer" | "PathCheck" | "GroupCheck" | "ResourceCheck" | "Decision" => {
            Type::named(&format!("kubernetes.authorization.{text}"))
        }
        _ => simple.into_iter().find(|ty| ty.to_string() == text).unwrap_or_else(|| Type::named(text)),
    }
}
