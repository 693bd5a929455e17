package muster_test

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"muster.internal/internal/testbed"
)

// A denseForm is a way of writing code that makes the reader take several decisions at once.
type denseForm struct {
	name   string
	advice string
	// allowed is how often the form occurs outside tests and generated files. It may only fall.
	allowed int
}

const (
	maxColumns   = 160
	maxOperators = 2 // && and || in one condition
)

var (
	joinedErrorCheck = denseForm{"error checks joined by ||", "check the error first, by itself", 0}
	longCondition    = denseForm{"conditions with three or more && or ||", "name the parts, or return early", 2}
	hiddenStep       = denseForm{"steps hidden in an if", "make the step a statement of its own", 0}
	wideLine         = denseForm{"lines over 160 columns", "break the line", 0}
)

func TestCodeIsNotDense(t *testing.T) {
	places := map[denseForm][]string{}
	checked := 0
	for _, name := range testbed.SourceFiles(t, ".") {
		isTest := strings.HasSuffix(name, "_test.go") || strings.Contains(name, "testdata/")
		if isTest || !strings.HasSuffix(name, ".go") {
			continue
		}
		source, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		checked++
		for form, lines := range findDenseCode(t, name, string(source)) {
			for _, line := range lines {
				places[form] = append(places[form], fmt.Sprintf("%s:%d", name, line))
			}
		}
	}
	if checked == 0 {
		t.Fatal("found no code")
	}
	for _, form := range []denseForm{joinedErrorCheck, longCondition, hiddenStep, wideLine} {
		found := places[form]
		switch {
		case len(found) > form.allowed:
			t.Errorf("there are %d %s, and %d are allowed. In the one that you added, %s:\n%s",
				len(found), form.name, form.allowed, form.advice, strings.Join(found, "\n"))
		case len(found) < form.allowed:
			t.Errorf("only %d %s are left; lower their limit of %d in this file, so that they do not return",
				len(found), form.name, form.allowed)
		}
	}
}

// findDenseCode returns the lines at which a Go file uses each dense form. A generated file has none.
func findDenseCode(t *testing.T, name, source string) map[denseForm][]int {
	t.Helper()
	positions := token.NewFileSet()
	file, err := parser.ParseFile(positions, name, source, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	found := map[denseForm][]int{}
	if ast.IsGenerated(file) {
		return found
	}
	for i, line := range strings.Split(source, "\n") {
		if utf8.RuneCountInString(strings.ReplaceAll(line, "\t", "    ")) > maxColumns {
			found[wideLine] = append(found[wideLine], i+1)
		}
	}
	record := func(form denseForm, node ast.Node) {
		found[form] = append(found[form], positions.Position(node.Pos()).Line)
	}
	ast.Inspect(file, func(node ast.Node) bool {
		if branch, ok := node.(*ast.IfStmt); ok && isHiddenStep(branch.Init) {
			record(hiddenStep, node)
		}
		if !isOperator(node, token.LAND, token.LOR) {
			return true
		}
		if containsNode(joinsErrorCheck, node) {
			record(joinedErrorCheck, node)
		}
		if countOperators(node) > maxOperators {
			record(longCondition, node)
		}
		return false // the parts of this condition have been counted with it
	})
	return found
}

func isOperator(node ast.Node, operators ...token.Token) bool {
	binary, ok := node.(*ast.BinaryExpr)
	return ok && slices.Contains(operators, binary.Op)
}

// countOperators counts && and || in a condition, but not in the bodies of its function literals.
func countOperators(condition ast.Node) (count int) {
	ast.Inspect(condition, func(node ast.Node) bool {
		if isOperator(node, token.LAND, token.LOR) {
			count++
		}
		_, isFunction := node.(*ast.FuncLit)
		return !isFunction
	})
	return count
}

// joinsErrorCheck reports whether node is "err != nil || x" or "x || err != nil".
func joinsErrorCheck(node ast.Node) bool {
	if !isOperator(node, token.LOR) {
		return false
	}
	either := node.(*ast.BinaryExpr)
	return slices.ContainsFunc([]ast.Expr{either.X, either.Y}, func(operand ast.Expr) bool {
		return strings.HasSuffix(strings.ToLower(types.ExprString(operand)), "err != nil")
	})
}

// isHiddenStep reports whether the statement in the head of an if changes something that outlives
// the if. Declaring variables is not such a step, and neither is assigning the error that is checked.
func isHiddenStep(head ast.Stmt) bool {
	if head == nil {
		return false
	}
	assignment, ok := head.(*ast.AssignStmt)
	if !ok {
		return true
	}
	lastResult := types.ExprString(assignment.Lhs[len(assignment.Lhs)-1])
	return assignment.Tok != token.DEFINE && !strings.Contains(strings.ToLower(lastResult), "err")
}

func TestDenseCodeIsFound(t *testing.T) {
	source := `package p
func f() {
	if err != nil || done {}
	if done || readErr != nil {}
	if a && (b || c) && d {}
	if n++; n > 1 {}
	if x = g(); x > 1 {}
	_ = "` + strings.Repeat("x", maxColumns) + `"
	if x, err = g(); err != nil {}
	if x, ok := m[k]; ok && a || b {}
}`
	got := findDenseCode(t, "p.go", source)
	want := map[denseForm][]int{joinedErrorCheck: {3, 4}, longCondition: {5}, hiddenStep: {6, 7}, wideLine: {8}}
	if !maps.EqualFunc(got, want, slices.Equal) {
		t.Errorf("got %v, want %v", got, want)
	}
}
