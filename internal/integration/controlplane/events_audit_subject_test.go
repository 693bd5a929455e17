package controlplane_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
	"muster.internal/internal/control/webhooks"
)

// inspectSources visits the syntax of the files that match the patterns, except tests.
func inspectSources(t *testing.T, fset *token.FileSet, visit func(ast.Node), patterns ...string) {
	t.Helper()
	for _, pattern := range patterns {
		names := Must[[]string](t)(filepath.Glob(pattern))
		if len(names) == 0 {
			t.Fatalf("no file matches %s", pattern)
		}
		for _, name := range names {
			if !strings.HasSuffix(name, "_test.go") {
				ast.Inspect(Must[*ast.File](t)(parser.ParseFile(fset, name, nil, 0)), func(n ast.Node) bool { visit(n); return true })
			}
		}
	}
}

// auditingSources matches the files that can write audit entries: those of db, store and every feature.
var auditingSources = func() []string {
	patterns := []string{"../../control/db/*.go", "../../control/store/*.go"}
	services, _ := filepath.Glob("../../control/*/service.go")
	for _, file := range services {
		patterns = append(patterns, filepath.Join(filepath.Dir(file), "*.go"))
	}
	return patterns
}()

// readsAudit tells the query Audit, which takes a context, from the method of transactions.
func readsAudit(call *ast.CallExpr) bool {
	first, ok := call.Args[0].(*ast.Ident)
	return ok && first.Name == "ctx" && calleeName(call) == "Audit"
}

func calleeName(call *ast.CallExpr) string {
	switch f := call.Fun.(type) {
	case *ast.Ident:
		return f.Name
	case *ast.SelectorExpr:
		return f.Sel.Name
	}
	return ""
}

// TestSubjectTypesMatchAuditCalls finds the subject of every audit call in the source. It
// follows functions that pass on a parameter named subject.
func TestSubjectTypesMatchAuditCalls(t *testing.T) {
	t.Parallel()
	fset := token.NewFileSet()
	var funcs []*ast.FuncDecl
	returned := map[string]ast.Expr{} // by functions that consist of a return statement
	inspectSources(t, fset, func(n ast.Node) {
		if f, ok := n.(*ast.FuncDecl); ok && f.Body != nil && len(f.Body.List) > 0 {
			funcs = append(funcs, f)
			if r, ok := f.Body.List[0].(*ast.ReturnStmt); ok && len(r.Results) == 1 {
				returned[f.Name.Name] = r.Results[0]
			}
		}
	}, auditingSources...)

	subjectArg := map[string]int{"NextAuditEntry": 1}
	found := map[string]bool{}
	var resolve func(in *ast.FuncDecl, e ast.Expr) bool
	resolve = func(in *ast.FuncDecl, e ast.Expr) bool {
		switch e := e.(type) {
		case *ast.BasicLit:
			subjectType, _, _ := strings.Cut(strings.Trim(e.Value, `"`), "/")
			found[subjectType] = true
			return true
		case *ast.BinaryExpr:
			return resolve(in, e.X)
		case *ast.CallExpr:
			return resolve(in, returned[calleeName(e)])
		case *ast.SelectorExpr:
			return e.Sel.Name == "Subject" // of another entry
		case *ast.Ident:
			var params []string
			for _, field := range in.Type.Params.List {
				for _, name := range field.Names {
					params = append(params, name.Name)
				}
			}
			if i := slices.Index(params, "subject"); i >= 0 && e.Name == "subject" {
				subjectArg[in.Name.Name] = i
				return true
			}
		}
		return false
	}
	for known := 0; known != len(subjectArg); {
		known = len(subjectArg)
		for _, f := range funcs {
			ast.Inspect(f, func(n ast.Node) bool {
				if call, ok := n.(*ast.CallExpr); ok {
					if i, audits := subjectArg[calleeName(call)]; audits && i < len(call.Args) && !readsAudit(call) && !resolve(f, call.Args[i]) {
						t.Fatalf("%s: cannot determine the subject type; begin the argument with a literal or a call such as NodeSubject", fset.Position(call.Pos()))
					}
				}
				return true
			})
		}
	}
	if diff := cmp.Diff(webhooks.SubjectTypes, slices.Sorted(maps.Keys(found))); diff != "" {
		t.Errorf("update webhooks.SubjectTypes (-listed +audited):\n%s", diff)
	}
}

// The how-to lists every subject type, and only actions that occur in the source.
func TestWebhookHowToListsKinds(t *testing.T) {
	t.Parallel()
	page := string(Must[[]byte](t)(os.ReadFile("../../../docs/how-to/send-events-to-a-webhook.md")))
	for _, subjectType := range webhooks.SubjectTypes {
		if !strings.Contains(page, "`"+subjectType+"`") {
			t.Errorf("the page lacks the subject type %s", subjectType)
		}
	}
	actions := append([]string{store.ActionPlacement(api.PlacementLost)}, planning.RolloutActions...)
	inspectSources(t, token.NewFileSet(), func(n ast.Node) {
		if l, ok := n.(*ast.BasicLit); ok && l.Kind == token.STRING {
			actions = append(actions, Must[string](t)(strconv.Unquote(l.Value)))
		}
	}, append([]string{"../../domain/lifecycle/*.go"}, auditingSources...)...)
	kinds := regexp.MustCompile("(?:\\||,) `([a-z-]+)\\.([a-z_]+)`").FindAllStringSubmatch(page, -1)
	if len(kinds) < 10 {
		t.Fatalf("found only %d kinds", len(kinds))
	}
	for _, k := range kinds {
		if !slices.Contains(webhooks.SubjectTypes, k[1]) || !slices.Contains(actions, k[2]) {
			t.Errorf("the page lists %s.%s, which does not exist", k[1], k[2])
		}
	}
}
