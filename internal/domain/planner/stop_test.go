package planner_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// TestStopsPassTheGate fails if a step makes one of the changes of requestStop, or asks one of its
// checks, by itself.
func TestStopsPassTheGate(t *testing.T) {
	callers := map[string][]string{
		"carryOut":           {"requestStop"},
		"removePlacement":    {"carryOut"},
		"pausePlacement":     {"carryOut"},
		"suspendPlacement":   {"carryOut", "pausePlacement"},
		"reserveForReboot":   {"carryOut"},
		"restartPlacement":   {"carryOut", "startSuspended"},
		"endPlacement":       {"removePlacement", "markLost", "expungeNode"},
		"disruptionBlocker":  {"requestStop"},
		"dnsBlocker":         {"requestStop"},
		"fleetBudgetBlocker": {"nodeBlocker", "checkTurns", "findFirstTurn"}, // the latter two only word a preview
		"nodeBlocker":        {"requestStop"},
	}
	files, _ := filepath.Glob("*.go")
	used, fset := map[string]bool{}, token.NewFileSet()
	for _, name := range files {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(fset, name, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for _, decl := range file.Decls {
			fn, isFunc := decl.(*ast.FuncDecl)
			if !isFunc {
				continue
			}
			ast.Inspect(fn, func(node ast.Node) bool {
				if use, ok := node.(*ast.SelectorExpr); ok && callers[use.Sel.Name] != nil {
					if used[use.Sel.Name] = true; !slices.Contains(callers[use.Sel.Name], fn.Name.Name) {
						t.Errorf("%s: %s uses %s; call requestStop instead", fset.Position(use.Pos()), fn.Name.Name, use.Sel.Name)
					}
				}
				return true
			})
		}
	}
	for name := range callers {
		if !used[name] {
			t.Errorf("%s is not used any more; update this test", name)
		}
	}
}
