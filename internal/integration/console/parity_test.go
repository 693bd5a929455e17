package console_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/domain/lifecycle"
)

// An exception says why an operator's operation is missing from the CLI or the console.
type exception struct{ cli, console string }

const (
	fromGit        = "it works on a directory of files under version control"
	forSchedulers  = "only the scheduler that holds a claim does this"
	inMachineViews = "the machine pages show this from `/v1/machine-views`"
	forMonitoring  = "it is for Prometheus"
	inBulk         = "it uses the operation for several objects"
)

var exceptions = map[string]exception{
	"add-package":             {console: "packages are files that the CLI uploads from where they were built"},
	"read-power":              {console: "its pages show the last reading with its age, and do not wait for a BMC"},
	"has-blob":                {console: "it runs in musterd, so asking first would save no transfer"},
	"get-blob":                {"booters download images", "booters download images"},
	"apply":                   {console: fromGit},
	"export":                  {console: fromGit},
	"add-claim":               {console: forSchedulers},
	"renew-claim":             {console: forSchedulers},
	"release-claim":           {console: forSchedulers},
	"issue-ticket":            {console: "tickets are for programs"},
	"list-machines":           {console: inMachineViews},
	"get-machine":             {console: inMachineViews},
	"list-registrations":      {console: inMachineViews},
	"get-registration":        {console: inMachineViews},
	"list-unadopted-machines": {"`muster machine ls` lists them with the others", inMachineViews},
	"events":                  {"`muster audit ls --follow` polls the audit log", "pages poll, and the audit log lists every event"},
	"get-briefing":            {console: "it derives the briefing from the report"},
	"get-health":              {console: "placement lists include health"},
	"label-node":              {inBulk, inBulk},
	"label-disk":              {inBulk, inBulk},
	"delete-boot-record":      {"it only refers to `decommission`", "it only refers to `decommission`"},
	"get-login-methods":       {cli: "the operator chooses with `--sso`"},
	"metrics":                 {console: forMonitoring},
	"get-prometheus-targets":  {forMonitoring, forMonitoring},
	"get-node-endpoints":      {console: "it is for the Ansible inventory"},
}

// An operation is one entry of the OpenAPI document.
type operation struct {
	ID      string       `json:"operationId"`
	Summary string       `json:"summary"`
	Actions []api.Action `json:"x-muster-actions"`
	pattern string
}

// isForOperators reports whether o is meant for people, rather than for machines.
func (o operation) isForOperators() bool {
	return slices.ContainsFunc(o.Actions, func(a api.Action) bool {
		return a == api.ActLogin || api.Caller{Operator: "x", Role: api.Admin}.May(a) && !api.Caller{}.May(a)
	})
}

func readOperations(t *testing.T) (all []operation) {
	text, err := os.ReadFile("../../../docs/reference/openapi.json")
	check(t, err)
	var doc struct {
		Paths map[string]map[string]operation `json:"paths"`
	}
	check(t, json.Unmarshal(text, &doc))
	for _, path := range slices.Sorted(maps.Keys(doc.Paths)) {
		for _, method := range slices.Sorted(maps.Keys(doc.Paths[path])) {
			o := doc.Paths[path][method]
			o.pattern = strings.ToUpper(method) + " " + path
			all = append(all, o)
		}
	}
	return all
}

type roundTripFunc func(*http.Request) (*http.Response, error)

func (f roundTripFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

// clientMethods returns, for each route, the client's methods that call it. It finds them
// by calling every method.
func clientMethods(t *testing.T, operations []operation) map[string][]string {
	routes := http.NewServeMux()
	for _, o := range operations {
		routes.Handle(o.pattern, http.NotFoundHandler())
	}
	methods := map[string][]string{}
	for i := range reflect.TypeFor[*client.Client]().NumMethod() {
		m := reflect.TypeFor[*client.Client]().Method(i)
		if m.Type.NumIn() < 2 || m.Type.In(1) != reflect.TypeFor[context.Context]() {
			continue
		}
		for _, word := range []string{"", string(api.AutoApproveWindow), string(api.EnrollmentWindow), string(lifecycle.Readmit)} { // some routes depend on an argument
			ctx, cancel := context.WithCancel(t.Context())
			c := client.NewWithTransport("https://muster.test", "", roundTripFunc(func(r *http.Request) (*http.Response, error) {
				_, pattern := routes.Handler(r)
				methods[pattern] = append(methods[pattern], m.Name)
				cancel()
				return nil, errors.New("recorded")
			}))
			c.Pause = func(context.Context, time.Duration) {}
			args := []reflect.Value{reflect.ValueOf(c), reflect.ValueOf(ctx)}
			for k := 2; k < m.Type.NumIn() && !(m.Type.IsVariadic() && k == m.Type.NumIn()-1); k++ {
				args = append(args, argumentOf(m.Type.In(k), word))
			}
			m.Func.Call(args)
			cancel()
		}
	}
	return methods
}

// argumentOf returns a value of type t whose strings are word.
func argumentOf(t reflect.Type, word string) reflect.Value {
	v := reflect.New(t).Elem()
	switch t.Kind() {
	case reflect.String:
		v.SetString(word)
	case reflect.Struct:
		for _, f := range v.Fields() {
			if f.Kind() == reflect.String && f.CanSet() {
				f.SetString(word)
			}
		}
	}
	return v
}

// usedMethods returns the names that the code in dirs calls, or passes to a call, as methods.
func usedMethods(t *testing.T, dirs ...string) map[string]bool {
	used := map[string]bool{}
	for _, dir := range dirs {
		names, err := filepath.Glob(filepath.Join(dir, "*.go"))
		check(t, err)
		for _, name := range slices.DeleteFunc(names, func(n string) bool { return strings.HasSuffix(n, "_test.go") }) {
			file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
			check(t, err)
			ast.Inspect(file, func(n ast.Node) bool {
				if s, ok := n.(*ast.SelectorExpr); ok && isClient(s.X) {
					used[s.Sel.Name] = true
				}
				return true
			})
		}
	}
	return used
}

// isClient reports whether x is how the CLI (f) or the console (r.api, newClient) names its
// API client.
func isClient(x ast.Expr) bool {
	switch x := x.(type) {
	case *ast.Ident:
		return x.Name == "f" || x.Name == "fleet"
	case *ast.SelectorExpr:
		return x.Sel.Name == "api" || x.Sel.Name == "Fleet" || isClient(x.Sel)
	case *ast.CallExpr:
		s, ok := x.Fun.(*ast.SelectorExpr)
		return ok && s.Sel.Name == "newClient"
	}
	return false
}

// TestParity checks that the CLI and the console call every operation that is meant for
// operators, and that docs/contributing/parity.md is up to date.
func TestParity(t *testing.T) {
	operations := readOperations(t)
	methods := clientMethods(t, operations)
	commands, err := filepath.Glob("../../cli/*")
	check(t, err)
	commands = slices.DeleteFunc(commands, func(dir string) bool { return filepath.Base(dir) == "clitest" })
	inCLI, inConsole := usedMethods(t, append(commands, "../../cli")...), usedMethods(t, "../../control/console")
	var rows strings.Builder
	total, missingCLI, missingConsole := 0, 0, 0
	unused := maps.Clone(exceptions)
	for _, o := range operations {
		if !o.isForOperators() {
			continue
		}
		total++
		delete(unused, o.ID)
		cell := func(where string, used map[string]bool, reason string, missing *int) string {
			present := slices.ContainsFunc(methods[o.pattern], func(m string) bool { return used[m] })
			switch {
			case present && reason != "":
				t.Errorf("the %s has %s; remove its exception", where, o.ID)
			case present:
				return "yes"
			case reason == "":
				t.Errorf("the %s lacks %s (%s); add it, or an exception", where, o.ID, o.pattern)
			}
			*missing++
			return "no: " + reason
		}
		e := exceptions[o.ID]
		fmt.Fprintf(&rows, "| `%s` | %s | %s |\n", o.pattern, cell("CLI", inCLI, e.cli, &missingCLI), cell("console", inConsole, e.console, &missingConsole))
	}
	for id := range unused {
		t.Errorf("exception for unknown operation %s", id)
	}
	const page = "../../../docs/contributing/parity.md"
	want := fmt.Sprintf(`# API, CLI and console

Of the %d API operations that are meant for operators, the CLI calls %d and the console %d.
This page gives the reason for each exception. It is generated by a test that compares the
OpenAPI document with the source of both; run `+"`make generate`"+` to update it.

| Operation | CLI | Console |
|---|---|---|
%s`, total, total-missingCLI, total-missingConsole, &rows)
	if *update {
		check(t, os.WriteFile(page, []byte(want), 0o644))
	}
	if have, _ := os.ReadFile(page); string(have) != want {
		t.Errorf("%s is stale; run make generate", page)
	}
}
