// Command cel-oracle evaluates expressions in the CEL environment of kube-apiserver, and prints one JSON object for
// each. The expressions are those of cel-spec's conformance data that need no variables, and generated ones.
//
//	cel-oracle SPEC_TESTDATA_DIR SEED COUNT
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"path/filepath"
	"strconv"

	_ "cel.dev/expr/conformance/proto2"
	_ "cel.dev/expr/conformance/proto3"
	spec "cel.dev/expr/conformance/test"
	"github.com/google/cel-go/cel"
	"github.com/google/cel-go/common/types"
	"github.com/google/cel-go/common/types/ref"
	"github.com/google/cel-go/common/types/traits"
	"google.golang.org/protobuf/encoding/prototext"
	"k8s.io/apiserver/pkg/cel/environment"
)

type answer struct {
	Source     string `json:"source"`
	Expression string `json:"expression"`
	// "compile" or "run", if the expression failed there.
	Failed string `json:"failed,omitempty"`
	// The result, or the error's text.
	Value any `json:"value"`
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: cel-oracle SPEC_TESTDATA_DIR SEED COUNT")
	}
	env := environment.MustBaseEnvSet(environment.DefaultCompatibilityVersion()).StoredExpressionsEnv()
	output := json.NewEncoder(os.Stdout)
	report := func(source, expression string) {
		result := evaluate(env, expression)
		result.Source = source
		must(0, output.Encode(result))
	}
	for _, path := range must(filepath.Glob(filepath.Join(os.Args[1], "*.textproto"))) {
		var file spec.SimpleTestFile
		must(0, prototext.Unmarshal(must(os.ReadFile(path)), &file))
		for _, section := range file.Section {
			for _, test := range section.Test {
				if len(test.TypeEnv) == 0 && test.Container == "" {
					report("cel-spec", test.Expr)
				}
			}
		}
	}
	generator := newGenerator(env, must(strconv.ParseInt(os.Args[2], 10, 64)))
	for range must(strconv.Atoi(os.Args[3])) {
		report("generated", generator.expression())
	}
}

func evaluate(env *cel.Env, expression string) answer {
	ast, issues := env.Compile(expression)
	if issues.Err() != nil {
		return answer{Expression: expression, Failed: "compile", Value: issues.Errors()[0].Message}
	}
	// The planner folds constant conversions, so its errors are those of evaluation.
	program, err := env.Program(ast)
	if err != nil {
		return answer{Expression: expression, Failed: "run", Value: err.Error()}
	}
	value, _, err := program.Eval(cel.NoVars())
	if err != nil {
		return answer{Expression: expression, Failed: "run", Value: err.Error()}
	}
	if result, isType := value.(ref.Type); isType {
		// A type has no JSON form.
		return evaluate(env, fmt.Sprintf("(%s) == %s", expression, result.TypeName()))
	}
	return answer{Expression: expression, Value: toJSON(value)}
}

func toJSON(value ref.Val) any {
	switch value := value.(type) {
	case types.Null:
		return nil
	case types.Bool, types.Int, types.Uint, types.String:
		return value.Value()
	case types.Bytes:
		return append([]byte{}, value...)
	case types.Double:
		if math.IsNaN(float64(value)) || math.IsInf(float64(value), 0) {
			return nil
		}
		return json.Number(strconv.FormatFloat(float64(value), 'e', -1, 64))
	case *types.Optional:
		if !value.HasValue() {
			return nil
		}
		return toJSON(value.GetValue())
	case traits.Mapper:
		entries := map[string]any{}
		for keys := value.Iterator(); keys.HasNext() == types.True; {
			key := keys.Next()
			entries[fmt.Sprint(key.Value())] = toJSON(value.Get(key))
		}
		return entries
	case traits.Lister:
		items := []any{}
		for rest := value.Iterator(); rest.HasNext() == types.True; {
			items = append(items, toJSON(rest.Next()))
		}
		return items
	}
	return fmt.Sprint(value.ConvertToType(types.StringType).Value())
}
