package main

import (
	"maps"
	"math/rand"
	"slices"
	"strings"

	"github.com/google/cel-go/cel"
	"github.com/google/cel-go/common/decls"
	"github.com/google/cel-go/common/operators"
	"github.com/google/cel-go/common/types"
)

// Ordinary and extreme values, by the name of their type.
var literals = map[string][]string{
	"bool":   {"true", "false"},
	"int":    {"0", "1", "2", "3", "7", "-1", "-5", "9223372036854775807", "-9223372036854775808"},
	"uint":   {"0u", "1u", "42u", "18446744073709551615u"},
	"double": {"0.0", "1.0", "-0.5", "2.5", "1e21", "1e-7", "123456789.0", "9223372036854775808.0", "1.0 / 0.0"},
	"bytes":  {"b''", "b'abc'", `b'\xff\x00'`},
	"string": {"''", "'a'", "'l'", "'hello'", "'héllo wörld'", "' A,b,,C '", "','", "'12'", "'-1.5'", "'true'", "'[a-z]+'",
		"'1h30m'", "'500m'", "'1Gi'", "'10.0.0.1'", "'10.0.0.0/8'", "'::1'", "'1.2.3'", "'v01.2'", "'https://a.example/b'",
		"'UTC'", "'Asia/Kolkata'", "'-08:00'", "'2024-02-29T12:00:00Z'", "'%s'", "'%d'"},
	"google.protobuf.Duration": wrap("duration", "0s", "1.5s", "-90m", "1ns", "2000000h"),
	"google.protobuf.Timestamp": wrap("timestamp", "0001-01-01T00:00:00Z", "1969-12-31T23:59:59.5Z",
		"2024-02-29T23:30:00.123Z", "2026-01-01T01:00:00+02:00", "9999-12-31T23:59:59Z"),
	"kubernetes.Quantity": wrap("quantity", "0", "500m", "1", "-2k", "1Gi", "1.5Mi", "1e3"),
	"kubernetes.Semver":   wrap("semver", "1.2.3", "1.2.3-rc.1", "1.10.0+build", "0.0.0"),
	"kubernetes.URL":      wrap("url", "https://a.example:8443/b c?d=1&d=2", "/path", "http://[::1]/", "https://u:p@host"),
	"net.IP":              wrap("ip", "0.0.0.0", "10.0.0.1", "127.0.0.1", "169.254.0.1", "224.0.0.1", "::1", "2001:db8::1"),
	"net.CIDR":            wrap("cidr", "0.0.0.0/0", "10.0.0.0/8", "10.0.0.1/24", "2001:db8::/32"),
	"kubernetes.NamedFormat": {"format.dns1123Label()", "format.dns1123Subdomain()", "format.qualifiedName()",
		"format.labelValue()", "format.uuid()", "format.date()", "format.datetime()", "format.byte()"},
}

var scalars = []*types.Type{types.BoolType, types.IntType, types.UintType, types.DoubleType, types.StringType}

func wrap(function string, texts ...string) (calls []string) {
	for _, text := range texts {
		calls = append(calls, function+"('"+text+"')")
	}
	return calls
}

type overload struct {
	function string
	*decls.OverloadDecl
}

// A generator makes well-typed calls from the declarations of an environment, so it covers new functions by itself.
type generator struct {
	random    *rand.Rand
	overloads []overload
}

func newGenerator(env *cel.Env, seed int64) *generator {
	g := &generator{random: rand.New(rand.NewSource(seed))}
	functions := env.Functions()
	for _, name := range slices.Sorted(maps.Keys(functions)) {
		_, isOperator := operators.FindReverse(name)
		isInternal := !isOperator && strings.ContainsAny(name, "@_")
		if isInternal || name == operators.OptSelect || functions[name].IsDeclarationDisabled() {
			continue
		}
		for _, declared := range functions[name].OverloadDecls() {
			if !slices.ContainsFunc(declared.ArgTypes(), needsAuthorizer) {
				g.overloads = append(g.overloads, overload{name, declared})
			}
		}
	}
	return g
}

func needsAuthorizer(t *types.Type) bool {
	return strings.HasPrefix(t.TypeName(), "kubernetes.authorization.")
}

func pick[T any](g *generator, choices []T) T {
	return choices[g.random.Intn(len(choices))]
}

// expression returns a call whose result has a JSON form.
func (g *generator) expression() string {
	for {
		if chosen := pick(g, g.overloads); !strings.Contains(chosen.ResultType().String(), "kubernetes.") {
			return g.call(chosen, g.random.Intn(3))
		}
	}
}

func (g *generator) call(chosen overload, depth int) string {
	parameter := pick(g, scalars)
	var args []string
	for _, wanted := range chosen.ArgTypes() {
		args = append(args, "("+g.value(wanted, parameter, depth)+")")
	}
	symbol, isOperator := operators.FindReverse(chosen.function)
	switch {
	case chosen.function == "lists.range":
		// Upstream allocates the whole list before it charges for it.
		return "lists.range(" + args[0] + " % 10)"
	case chosen.function == operators.Conditional:
		return args[0] + " ? " + args[1] + " : " + args[2]
	case chosen.function == operators.Index:
		return args[0] + "[" + args[1] + "]"
	case chosen.function == operators.OptIndex:
		return args[0] + "[?" + args[1] + "]"
	case isOperator && len(args) == 1:
		return symbol + args[0]
	case isOperator:
		return args[0] + " " + symbol + " " + args[1]
	case chosen.IsMemberFunction():
		return args[0] + "." + chosen.function + "(" + strings.Join(args[1:], ", ") + ")"
	}
	return chosen.function + "(" + strings.Join(args, ", ") + ")"
}

// value returns an expression of the wanted type, in which `parameter` stands for type parameters and `dyn`.
func (g *generator) value(wanted, parameter *types.Type, depth int) string {
	inner := func(index int) string { return g.value(wanted.Parameters()[index], parameter, depth) }
	switch {
	case wanted.Kind() == types.TypeParamKind || wanted.Kind() == types.DynKind:
		return g.value(parameter, parameter, depth)
	case wanted.Kind() == types.ListKind:
		var items []string
		for range 1 + g.random.Intn(3) {
			items = append(items, inner(0))
		}
		return "[" + strings.Join(items, ", ") + "]"
	case wanted.Kind() == types.MapKind:
		return "{(" + inner(0) + "): " + inner(1) + "}"
	case wanted.TypeName() == "optional_type":
		return "optional.ofNonZeroValue(" + inner(0) + ")"
	}
	if depth > 0 && g.random.Intn(2) == 0 {
		returnsOther := func(candidate overload) bool { return !candidate.ResultType().IsExactType(wanted) }
		return g.call(pick(g, slices.DeleteFunc(slices.Clone(g.overloads), returnsOther)), depth-1)
	}
	return pick(g, literals[wanted.TypeName()])
}
