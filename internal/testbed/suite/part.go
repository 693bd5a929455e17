//go:build linux

package main

import (
	"cmp"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"path"
	"regexp"
	"slices"
	"strings"

	"muster.internal/internal/testbed"
)

// A test is a function that calls testbed.Part or testbed.Soak.
type test struct {
	part, dir, name string
	alone           bool // it calls testbed.Alone
}

// A part is a group of tests or checks that runs as one command, and passes or fails as a whole.
type part struct {
	name  string
	alone bool   // no other part may run at the same time
	tests []test // empty for the parts that cover all packages
	job   job
}

// isRandomized reports whether the part draws new random cases in each run, as fuzzing and soak tests
// do. A pass then says nothing about the next run, so the full suite leaves the part out.
func (p part) isRandomized() bool { return p.name == "fuzz" || strings.HasPrefix(p.name, "soak-") }

func (p part) bootsVMs() bool { return strings.HasPrefix(p.name, "vm-") }

// listParts returns the parts that cover all packages, and then the parts that the system tests declare.
func listParts(t *tree, tests []test) []part {
	// The seed is fixed, so that a rare case cannot fail an unrelated change.
	const seed = "RAPID_SEED=1"
	goTest := strings.Fields("go test -vet=off -count=1 -v -timeout 2h -p 4 ./...")
	race := append([]string{"scripts/race", "-count=1", "-v"}, racePackages(t)...)
	return append([]part{
		{name: "check", alone: true, job: job{args: []string{"make", "--no-print-directory", "check"}}},
		{name: "go", alone: true, job: job{args: goTest, env: []string{seed, testbed.SuiteVariable + "=go"}, listsTests: true}},
		{name: "race", alone: true, job: job{args: race, env: []string{seed}, listsTests: true}},
		{name: "fuzz", alone: true, job: job{args: []string{"scripts/fuzz"}, env: []string{testbed.SuiteVariable + "=thorough"}}},
	}, groupTests(tests)...)
}

// withoutRace matches the packages that are not tested with the race detector. internal/domain starts
// no goroutines, and the other packages start few. Their tests would mostly repeat the servers' own
// tests, and would exceed their time and memory limits under the detector.
var withoutRace = regexp.MustCompile(`^(internal/(domain|cli|control/console|integration/(cli|console|browser)|e2e)|cmd|bench)/`)

func racePackages(t *tree) []string {
	var packages []string
	for _, name := range t.names {
		if isTestSource(name) && !withoutRace.MatchString(name) {
			packages = append(packages, "./"+path.Dir(name))
		}
	}
	slices.Sort(packages)
	return slices.Compact(packages)
}

// groupTests groups tests into parts. The tests must be sorted by the name of their part.
func groupTests(tests []test) []part {
	var parts []part
	for _, t := range tests {
		if len(parts) == 0 || parts[len(parts)-1].name != t.part {
			parts = append(parts, part{name: t.part})
		}
		p := &parts[len(parts)-1]
		p.tests = append(p.tests, t)
		p.alone = p.alone || t.alone || p.isRandomized() // a soak test uses every CPU
		p.job = systemTests(p.name, p.tests, "", 1)
	}
	return parts
}

var (
	mentionsPart = regexp.MustCompile(`testbed\.(Part|Soak|Alone)\(`)
	partLiteral  = regexp.MustCompile(`^"[a-z0-9-]+"$`)
)

// findTests returns the system tests and soaks, sorted by part.
func findTests(t *tree) ([]test, error) {
	var tests []test
	positions := token.NewFileSet()
	for _, name := range t.names {
		if !mentionsPart.Match(t.sources[name]) {
			continue
		}
		file, err := parser.ParseFile(positions, name, t.sources[name], parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		for _, declaration := range file.Decls {
			found, err := readTest(positions, declaration)
			if err != nil {
				return nil, err
			}
			if found.part != "" {
				found.dir = path.Dir(name)
				tests = append(tests, found)
			}
		}
	}
	slices.SortFunc(tests, func(a, b test) int {
		return cmp.Or(cmp.Compare(a.part, b.part), cmp.Compare(a.dir, b.dir), cmp.Compare(a.name, b.name))
	})
	return tests, nil
}

// readTest looks for calls of testbed.Part, testbed.Soak and testbed.Alone in a top-level declaration.
// The result's part field is empty if the declaration calls none of them.
func readTest(positions *token.FileSet, declaration ast.Decl) (test, error) {
	var found test
	if function, ok := declaration.(*ast.FuncDecl); ok && strings.HasPrefix(function.Name.Name, "Test") {
		found.name = function.Name.Name
	}
	for node := range ast.Preorder(declaration) {
		call, ok := node.(*ast.CallExpr)
		if !ok {
			continue
		}
		where := positions.Position(call.Pos())
		switch testbedFunction(call) {
		case "Alone":
			if found.part == "" {
				return test{}, fmt.Errorf("%v: call testbed.Alone after testbed.Part, in the test function itself", where)
			}
			found.alone = true
		case "Part", "Soak":
			name := namedPart(call)
			if name == "" || found.name == "" {
				return test{}, fmt.Errorf("%v: name the part with a literal, in the test function itself", where)
			}
			if found.part != "" && found.part != name {
				return test{}, fmt.Errorf("%v: %s is already in part %s", where, found.name, found.part)
			}
			found.part = name
		}
	}
	return found, nil
}

// testbedFunction returns the name of the function of package testbed that is called, or "".
func testbedFunction(call *ast.CallExpr) string {
	selector, ok := call.Fun.(*ast.SelectorExpr)
	if !ok {
		return ""
	}
	if owner, ok := selector.X.(*ast.Ident); !ok || owner.Name != "testbed" {
		return ""
	}
	return selector.Sel.Name
}

// namedPart returns the call's first argument that is a string literal and a valid name for a part, or "".
func namedPart(call *ast.CallExpr) string {
	for _, argument := range call.Args {
		if literal, ok := argument.(*ast.BasicLit); ok && partLiteral.MatchString(literal.Value) {
			return strings.Trim(literal.Value, `"`)
		}
	}
	return ""
}
