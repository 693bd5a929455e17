package muster_test

import (
	"encoding/json"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"muster.internal/internal/testbed"
)

// This file enforces the import rules that ARCHITECTURE.md describes.

const module = "muster.internal"

// A rule restricts the imports of the packages that match from. Patterns are
// paths relative to the module; "p/..." matches p and everything below it.
type rule struct {
	from   []string
	exempt []string // not bound although from matches
	deny   []string
	except []string // allowed although deny matches
}

const control = "internal/control"

// controlOrder lists every package directly below control, lowest first. Each may import only those
// before it. ARCHITECTURE.md has the same order as a diagram.
var controlOrder = strings.Fields(`
	bmc egress pki ratelimit refusal sso httpapi console
	db blob backup provider store
	task feed presence history core

	replicas auth keys selfhost secrets webhooks
	images netboot quorums software planning
	hardware grants registration power erasure steps burnin nodes
	delivery recovery
	apply events expiry status doctor confinement
`)

var rules = []rule{
	// The public packages do not depend on the implementation.
	{from: []string{"api/...", "client"}, deny: []string{"internal/..."}},
	// The programs do not import each other, except that the CLI can run a control plane.
	{from: []string{control + "/..."}, deny: []string{"internal/booter/...", "internal/host/...", "internal/cli/...", "internal/sim/...", "internal/lab"}},
	{from: []string{"internal/booter/..."}, deny: []string{control + "/...", "internal/host/...", "internal/cli/...", "internal/sim/...", "internal/lab"}},
	{from: []string{"internal/host/..."}, deny: []string{control + "/...", "internal/booter/...", "internal/cli/...", "internal/sim/...", "internal/lab"}},
	{from: []string{"internal/cli/..."}, deny: []string{"internal/booter/...", "internal/host/..."}},
	{from: []string{"internal/cli/..."}, exempt: []string{"internal/cli/clitest"}, deny: []string{control + "/..."}, except: []string{control}},
	// Only tests use the fixture of the CLI.
	{from: []string{"..."}, deny: []string{"internal/cli/clitest"}},
	// A template can run without limit, so only the CLI renders Jinja. The rules above keep it from the other programs.
	{from: []string{"..."}, exempt: []string{"internal/cli/moduledir"}, deny: []string{"internal/cli/jinja"}},
	// What commands share knows no command.
	{from: []string{"internal/cli/cmdutil", "internal/cli/find", "internal/cli/trait"}, deny: []string{"internal/cli/..."},
		except: []string{"internal/cli/cmdutil", "internal/cli/trait", "internal/cli/moduledir"}},
	{from: []string{"internal/domain/..."}, deny: []string{"..."}, except: []string{"internal/domain/...", "internal/proto/...", "api/..."}},
	{from: []string{"internal/proto/..."}, deny: []string{"..."}, except: []string{"internal/proto/...", "api/..."}},
	{from: []string{"internal/sys/..."}, deny: []string{"..."}, except: []string{"internal/sys/..."}},
	// The CA, the rate limiters, the webhook sender and the BMC drivers are independent of the rest of the control plane.
	{from: []string{control + "/pki", control + "/ratelimit", control + "/egress", control + "/bmc"}, deny: []string{control + "/..."}},
	{from: []string{control + "/refusal"}, deny: []string{control + "/..."}, except: []string{control + "/ratelimit"}},
	{from: []string{control + "/db/..."}, deny: []string{control + "/..."}, except: []string{control + "/db/..."}},
	// Package linux assembles the machine, whose parts receive only what they need.
	{from: []string{"internal/host/*"}, deny: []string{"internal/host/linux"}},
	{from: []string{"internal/host/driver/*"}, deny: []string{"internal/host/storage", "internal/host/initrd"}},
	// The console is an API client.
	{from: []string{control + "/console"}, deny: []string{control + "/..."}},
	// Only tests use the fixture.
	{from: []string{"..."}, deny: []string{control + "/controltest"}},
}

// pure lists the packages that have no I/O, clock, randomness or goroutines.
var pure = []string{
	"api/...", "internal/domain/...", "internal/host/agent", "internal/sim",
	"internal/proto/dhcp", "internal/proto/gpt", "internal/proto/tftp", "internal/proto/amqp", "internal/proto/capture", "internal/proto/setup", "internal/proto/textfile", "internal/proto/ticket", "internal/proto/yamlfmt",
}

// pureImports lists the external packages that a pure package may import. A name that
// ends in a slash matches everything below it.
var pureImports = []string{
	"bytes", "cmp", "context", "encoding/", "errors", "fmt", "hash/", "io", "iter", "maps", "math", "math/bits", "net/netip", "path",
	"container/", "regexp", "slices", "sort", "strconv", "strings", "time", "unicode", "unicode/", "embed",
}

// extraImports lists further allowed imports per package, with the reason.
var extraImports = map[string][]string{
	"internal/domain/admission":    {"reflect"},                                                                                                             // bounds every field of a message
	"internal/domain/audit":        {"bufio", "crypto/sha256"},                                                                                              // hashes the chain; reads exports
	"internal/domain/boot":         {"crypto/sha1"},                                                                                                         // the only hash that the SmartOS kernel supports
	"internal/domain/erasure":      {"crypto", "crypto/ecdsa", "crypto/sha256", "crypto/x509"},                                                              // signs deterministically
	"internal/proto/setup":         {"crypto/ecdh", "crypto/hmac", "crypto/hpke", "crypto/sha256", "crypto/subtle"},                                         // seals bundles; never crypto/rand itself
	"internal/domain/inventory":    {"crypto/sha256", "reflect"},                                                                                            // derives UUIDs; cleans every field of a report
	"api":                          {"crypto/sha256"},                                                                                                       // fingerprints SSH keys
	"api/resource":                 {"crypto/hmac", "crypto/sha256", "net/url", "reflect", "go.yaml.in/yaml/v3", "github.com/knqyf263/"},                    // derives nodes' secrets; redacts contents as hashes; parses URLs and YAML declarations; finds the kinds; orders package versions
	"api/strictjson":               {"encoding", "reflect", "sync", "github.com/go-json-experiment/json/jsontext"},                                          // decodes into any type; caches the fields of each
	"internal/sim":                 {"math/rand/v2"},                                                                                                        // seeded randomness
	"internal/domain/planner":      {"crypto/sha256"},                                                                                                       // derives IDs from seeds
	"internal/domain/quorum":       {"crypto/aes", "crypto/cipher", "crypto/hkdf", "crypto/sha256", "log/slog", "github.com/cloudflare/circl/"},             // randomness is passed in; slog only to redact secrets
	"internal/domain/blueprint":    {"crypto/sha256", "reflect"},                                                                                            // names member lists by digest; compares every field of a node
	"internal/domain/shared":       {"crypto/sha256"},                                                                                                       // digests the sets
	"internal/domain/approval":     {"crypto/sha256"},                                                                                                       // binds a confirmation to its plans
	"internal/domain/burnin":       {"crypto/sha256"},                                                                                                       // digests the tested parts
	"internal/domain/step":         {"crypto/sha256"},                                                                                                       // binds a step to the reviewed disks
	"internal/domain/installcheck": {"compress/gzip", "mime", "mime/", "net/mail", "go.yaml.in/yaml/v3"},                                                    // reads the formats of user data
	"internal/domain/draft":        {"text/template"},                                                                                                       // fills a module's text in memory
	"internal/proto/yamlfmt":       {"go.yaml.in/yaml/v3"},                                                                                                  // encodes to a writer that is passed in
	"internal/proto/ticket":        {"crypto/hmac", "crypto/sha256", "github.com/golang-jwt/jwt/v5"},                                                        // derives keys; the time is passed in
	"internal/proto/capture":       {"bufio", "github.com/gopacket/gopacket", "github.com/gopacket/gopacket/layers", "github.com/gopacket/gopacket/pcapgo"}, // parses a reader that is passed in
}

// impureFuncs lists the functions with side effects in otherwise allowed packages.
var impureFuncs = map[string][]string{
	"time":         {"Now", "Since", "Until", "Sleep", "After", "AfterFunc", "Tick", "NewTimer", "NewTicker"},
	"fmt":          {"Print", "Printf", "Println", "Scan", "Scanf", "Scanln"},
	"math/rand/v2": {"Int", "IntN", "Int32", "Int32N", "Int64", "Int64N", "N", "Uint", "UintN", "Uint32", "Uint32N", "Uint64", "Uint64N", "Float32", "Float64", "NormFloat64", "ExpFloat64", "Perm", "Shuffle"},
	"context":      {"WithTimeout", "WithDeadline", "AfterFunc"},

	module + "/internal/sys/ctxtime": {"Sleep", "Align"},
	module + "/internal/sys/safego":  {"Go", "After", "OnDone"},
}

// deterministic lists the packages that are not pure, but run in the scenario simulator's event queue. They
// must get time, randomness and goroutines from a clock that is passed in. The simulator does not wait
// for any other goroutine, such as the one in which context.AfterFunc calls its function.
var deterministic = []string{"internal/host/nodeclient", "internal/host/orderjob", "internal/sim/hypervisor", "internal/sim/scenario"}

// systemClockFile implements that clock for real machines.
const systemClockFile = "internal/host/nodeclient/system_clock.go"

// mustNotLink lists the packages that a program must not link, even indirectly.
var mustNotLink = map[string][]string{
	"cmd/muster-host": {"database/sql", "html/template", "net/http/pprof", "github.com/prometheus/client_golang/prometheus", module + "/" + control, module + "/" + control + "/store", module + "/" + control + "/httpapi"},
	"cmd/muster-booter": {"database/sql", module + "/" + control, module + "/" + control + "/store",
		module + "/internal/image/cloud", "github.com/ulikunitz/xz"},
}

// startsOwnGoroutines lists the packages of musterd that do not start their goroutines with package safego.
var startsOwnGoroutines = []string{
	"internal/sys/safego",
	"internal/image/limited", // only in the second process, which a panic should end
	"internal/sys/ctxtime",   // only in Clock.Go, which only the agent calls
	"client",                 // it is public, and its timers only cancel requests
}

// A pkg describes a package. Its path is relative to the module.
type pkg struct {
	path    string
	imports []string
	deps    []string // transitive dependencies
	files   map[string]*ast.File
}

func TestArchitecture(t *testing.T) {
	pkgs, err := listPackages()
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range findViolations(pkgs) {
		t.Error(c)
	}
	for _, pattern := range slices.Concat(pure, deterministic, slices.Collect(maps.Keys(extraImports)), slices.Collect(maps.Keys(mustNotLink))) {
		if !slices.ContainsFunc(pkgs, func(p pkg) bool { return matches(p.path, pattern) }) {
			t.Errorf("%s matches no package", pattern)
		}
	}
}

// The CLI for macOS and Windows leaves out the servers and the Kubernetes client. "make check"
// would spend minutes compiling them for each system.
func TestPortableCLIOmitsServers(t *testing.T) {
	for _, goos := range []string{"darwin", "windows"} {
		cmd := exec.Command("go", "list", "-deps", "./cmd/muster")
		cmd.Env, cmd.Stderr = append(os.Environ(), "GOOS="+goos, "GOARCH=amd64", "CGO_ENABLED=0"), os.Stderr
		out, err := cmd.Output()
		if err != nil {
			t.Fatalf("go list for %s: %v", goos, err)
		}
		for _, dep := range strings.Fields(string(out)) {
			if matches(relativePath(dep), control+"/...", "internal/booter/...", "internal/host/...", "internal/sim/...", "internal/lab", "internal/cli/kubernetes") {
				t.Errorf("cmd/muster for %s must not link %s; import it in a _linux.go file", goos, dep)
			}
		}
	}
}

// linkControlPlane lists the packages whose tests may link the whole control plane. Each such binary
// takes seconds to link and to start, so the tests of features and commands share a few.
var linkControlPlane = []string{
	"internal/integration/*", "internal/e2e/*", "cmd/musterd", "bench/storm",
	control, control + "/store", "internal/cli/devcmd", "internal/cli/initcmd",
	"internal/host", "internal/lab", "internal/sim/*",
}

func TestLayoutOfTests(t *testing.T) {
	testbed.SourceFiles(t, ".") // go list reads them
	cmd := exec.Command("go", "list", "-test", "-f", `{{.ImportPath}};{{join .Deps ";"}}`, "./...")
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	for _, violation := range findLayoutViolations(string(out)) {
		t.Error(violation)
	}
}

// findLayoutViolations reads lines that each have a package and its dependencies, separated by
// semicolons. A test binary is named "P.test", and a package that is compiled again for it "Q [P.test]".
func findLayoutViolations(listing string) (violations []string) {
	for line := range strings.Lines(listing) {
		deps := strings.Split(strings.TrimSpace(line), ";")
		tested, isBinary := strings.CutSuffix(deps[0], ".test")
		if !isBinary {
			continue
		}
		path := relativePath(tested)
		for _, dep := range deps[1:] {
			name, _, isRecompiled := strings.Cut(dep, " ")
			if isRecompiled && strings.TrimSuffix(name, "_test") != tested {
				violations = append(violations, fmt.Sprintf("%s has in-package tests, and external tests that import its dependent %s, "+
					"which Go must compile again; move the external tests to internal/integration", path, relativePath(name)))
			}
			if relativePath(name) == control && !matches(path, linkControlPlane...) {
				violations = append(violations, fmt.Sprintf("the tests of %s link the control plane; move those that need it to internal/integration", path))
			}
		}
	}
	return violations
}

func TestLayoutViolations(t *testing.T) {
	for listing, want := range map[string]string{
		"M/a;M/" + control: "",
		"M/a.test;M/a [M/a.test];M/a_test [M/a.test];M/b": "",
		"M/internal/integration/a.test;M/" + control:      "",
		"M/a.test;M/a [M/a.test];M/b [M/a.test]":          "a has in-package tests, and external tests that import its dependent b",
		"M/a.test;M/" + control:                           "the tests of a link the control plane",
	} {
		got := strings.Join(findLayoutViolations(strings.ReplaceAll(listing, "M/", module+"/")), "\n")
		if !strings.HasPrefix(got, want) || (got == "") != (want == "") {
			t.Errorf("%s: got %q, want %q", listing, got, want)
		}
	}
}

// listPackages returns the module's packages, as reported by go list.
func listPackages() ([]pkg, error) {
	cmd := exec.Command("go", "list", "-json=ImportPath,Dir,GoFiles,Imports,Deps", "./...")
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("go list: %w", err)
	}
	var pkgs []pkg
	for d := json.NewDecoder(strings.NewReader(string(out))); d.More(); {
		var l struct {
			ImportPath, Dir        string
			GoFiles, Imports, Deps []string
		}
		if err := d.Decode(&l); err != nil {
			return nil, err
		}
		p := pkg{path: relativePath(l.ImportPath), imports: l.Imports, deps: l.Deps, files: map[string]*ast.File{}}
		for _, name := range l.GoFiles {
			f, err := parser.ParseFile(token.NewFileSet(), filepath.Join(l.Dir, name), nil, parser.ParseComments|parser.SkipObjectResolution)
			if err != nil {
				return nil, err
			}
			p.files[name] = f
		}
		pkgs = append(pkgs, p)
	}
	return pkgs, nil
}

// relativePath returns an import path relative to the module, or "" for a package of
// another module.
func relativePath(path string) string {
	if path == module {
		return "."
	}
	rest, ok := strings.CutPrefix(path, module+"/")
	if !ok {
		return ""
	}
	return rest
}

// matches reports whether a package path matches any of the patterns. "p/*"
// matches everything below p, but not p.
func matches(path string, patterns ...string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool {
		if parent, ok := strings.CutSuffix(pattern, "/*"); ok {
			return strings.HasPrefix(path, parent+"/")
		}
		if parent, ok := strings.CutSuffix(pattern, "/..."); ok {
			return path == parent || strings.HasPrefix(path, parent+"/")
		}
		return pattern == "..." || pattern == path
	})
}

// findViolations returns every violation of the rules, sorted.
func findViolations(pkgs []pkg) (violations []string) {
	report := func(format string, args ...any) { violations = append(violations, fmt.Sprintf(format, args...)) }
	linkedIntoMusterd := []string{"cmd/musterd"}
	for _, p := range pkgs {
		if p.path == "cmd/musterd" {
			for _, dep := range p.deps {
				linkedIntoMusterd = append(linkedIntoMusterd, relativePath(dep))
			}
		}
	}
	for _, p := range pkgs {
		for _, i := range p.imports {
			to := relativePath(i)
			if to != "" && slices.ContainsFunc(rules, func(r rule) bool {
				return matches(p.path, r.from...) && !matches(p.path, r.exempt...) && matches(to, r.deny...) && !matches(to, r.except...)
			}) {
				report("%s must not import %s", p.path, to)
			}
		}
		checkControlOrder(p, report)
		if matches(p.path, linkedIntoMusterd...) && !matches(p.path, startsOwnGoroutines...) {
			checkGoroutines(p, report)
		}
		if matches(p.path, pure...) {
			checkPurity(p, report)
		}
		if matches(p.path, deterministic...) {
			checkDeterminism(p, report)
		}
		for _, bad := range mustNotLink[p.path] {
			if slices.Contains(p.deps, bad) {
				report("%s must not link %s", p.path, bad)
			}
		}
		if !strings.HasSuffix(p.path, "test") { // such a package supports tests
			checkTestHooks(p, report)
		}
		if len(p.files) > 0 {
			checkPackageComment(p, report)
		}
	}
	slices.Sort(violations)
	return violations
}

// checkControlOrder reports a package below control that is missing from controlOrder, or imports one
// that is above it.
func checkControlOrder(p pkg, report func(string, ...any)) {
	if !matches(p.path, control+"/*") || matches(p.path, control+"/controltest") {
		return
	}
	at := slices.IndexFunc(controlOrder, func(name string) bool { return matches(p.path, control+"/"+name+"/...") })
	if at < 0 {
		report("%s is missing from controlOrder", p.path)
		return
	}
	for _, i := range p.imports {
		to := relativePath(i)
		if to == control || slices.ContainsFunc(controlOrder[at+1:], func(name string) bool { return matches(to, control+"/"+name+"/...") }) {
			report("%s must not import %s, which is above it", p.path, to)
		}
	}
}

// checkPurity reports the imports and side effects that a pure package must not have.
func checkPurity(p pkg, report func(string, ...any)) {
	may := slices.Concat(pureImports, extraImports[p.path])
	for _, i := range p.imports {
		if relativePath(i) != "" {
			continue // covered by the import rules, and checked separately if it is pure
		}
		if !slices.ContainsFunc(may, func(m string) bool { return i == m || strings.HasSuffix(m, "/") && strings.HasPrefix(i, m) }) {
			report("%s is pure and must not import %s", p.path, i)
		}
	}
	for name, f := range p.files {
		for _, effect := range findSideEffects(f) {
			report("%s is pure and must not %s: %s", p.path, effect, name)
		}
	}
}

// checkDeterminism reports the side effects that would make a simulation depend on more than its seed.
func checkDeterminism(p pkg, report func(string, ...any)) {
	for name, f := range p.files {
		if p.path+"/"+name == systemClockFile {
			continue
		}
		for _, effect := range findSideEffects(f) {
			report("%s runs in simulated time and must not %s: %s", p.path, effect, name)
		}
	}
}

// findSideEffects describes each go statement in f, and each use of impureFuncs or a built-in print function.
func findSideEffects(f *ast.File) (effects []string) {
	imported := map[string]string{} // local name to path
	for _, i := range f.Imports {
		path, _ := strconv.Unquote(i.Path.Value)
		local := path[strings.LastIndex(path, "/")+1:]
		if local == "v2" {
			local = "rand"
		}
		if i.Name != nil {
			local = i.Name.Name
		}
		imported[local] = path
	}
	for n := range ast.Preorder(f) {
		switch n := n.(type) {
		case *ast.GoStmt:
			effects = append(effects, "start goroutines")
		case *ast.CallExpr:
			if id, ok := n.Fun.(*ast.Ident); ok && (id.Name == "print" || id.Name == "println") {
				effects = append(effects, "call "+id.Name)
			}
		case *ast.SelectorExpr:
			if x, ok := n.X.(*ast.Ident); ok && slices.Contains(impureFuncs[imported[x.Name]], n.Sel.Name) {
				effects = append(effects, "use "+x.Name+"."+n.Sel.Name)
			}
		}
	}
	return effects
}

// checkGoroutines reports each start of a goroutine in which a panic would end the process.
func checkGoroutines(p pkg, report func(string, ...any)) {
	for name, f := range p.files {
		for n := range ast.Preorder(f) {
			starts := false
			switch n := n.(type) {
			case *ast.GoStmt:
				starts = true
			case *ast.SelectorExpr: // Go is a method of sync.WaitGroup and errgroup.Group
				x, _ := n.X.(*ast.Ident)
				isSafe := x != nil && x.Name == "safego"
				starts = !isSafe && slices.Contains([]string{"Go", "TryGo", "AfterFunc"}, n.Sel.Name)
			}
			if starts {
				report("%s must start goroutines with package safego: %s", p.path, name)
			}
		}
	}
}

// checkTestHooks reports each use of a function that is exported only for tests in other packages.
func checkTestHooks(p pkg, report func(string, ...any)) {
	for name, f := range p.files {
		ast.Inspect(f, func(n ast.Node) bool {
			id, ok := n.(*ast.Ident)
			if ok && strings.HasSuffix(id.Name, "ForTest") && name != "testhooks.go" {
				report("%s must not use %s outside tests and testhooks.go: %s", p.path, id.Name, name)
			}
			return true
		})
	}
}

// checkPackageComment reports a package unless exactly one file has the package
// comment.
func checkPackageComment(p pkg, report func(string, ...any)) {
	var with []string
	for name, f := range p.files {
		if f.Doc != nil {
			with = append(with, name)
		}
	}
	slices.Sort(with)
	if len(with) != 1 {
		report("%s has %d package comments, not one: %s", p.path, len(with), strings.Join(with, ", "))
	}
}

// TestArchitectureViolations triggers each kind of violation.
func TestArchitectureViolations(t *testing.T) {
	file := func(body string) map[string]*ast.File {
		f, err := parser.ParseFile(token.NewFileSet(), "a.go", body, parser.ParseComments|parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		return map[string]*ast.File{"a.go": f}
	}
	const good = "// Package a is good.\npackage a\n"
	const unsafeGoroutine = "cmd/musterd must start goroutines with package safego: a.go"
	const agent = "internal/host/agent"
	const nodeclient = "internal/host/nodeclient"
	imports := func(from, to string) pkg { return pkg{from, []string{module + "/" + to}, nil, file(good)} }
	for _, c := range []struct {
		name string
		pkg  pkg
		want string
	}{
		{"allowed import", imports(control+"/nodes", control+"/planning"), ""},
		{"allowed exception", imports("internal/cli", control), ""},
		{"pure use of time", pkg{agent, []string{"time"}, nil, file(good + "import \"time\"\nvar d = time.Second\n")}, ""},
		{"public imports internal", imports("client", "internal/image"), "client must not import internal/image"},
		{"program imports program", imports("internal/host/linux", "internal/booter"), "internal/host/linux must not import internal/booter"},
		{"domain imports I/O", imports("internal/domain/boot", "internal/sys/udp"), "internal/domain/boot must not import internal/sys/udp"},
		{"feature imports higher feature", imports(control+"/auth", control+"/nodes"), control + "/auth must not import " + control + "/nodes, which is above it"},
		{"feature imports control", imports(control+"/doctor", control), control + "/doctor must not import " + control + ", which is above it"},
		{"feature without a place", imports(control+"/new", control+"/store"), control + "/new is missing from controlOrder"},
		{"db imports pki", imports(control+"/db", control+"/pki"), control + "/db must not import " + control + "/pki"},
		{"httpapi imports store", imports(control+"/httpapi", control+"/store"), control + "/httpapi must not import " + control + "/store, which is above it"},
		{"impure import", pkg{agent, []string{"os"}, nil, file(good)}, agent + " is pure and must not import os"},
		{"impure crypto", pkg{agent, []string{"crypto/rand"}, nil, file(good)}, agent + " is pure and must not import crypto/rand"},
		{"third-party import", pkg{agent, []string{"example.com/x"}, nil, file(good)}, agent + " is pure and must not import example.com/x"},
		{"clock", pkg{agent, nil, nil, file(good + "import \"time\"\nvar t = time.Now()\n")}, agent + " is pure and must not use time.Now: a.go"},
		{"renamed clock", pkg{agent, nil, nil, file(good + "import clock \"time\"\nvar t = clock.Now\n")}, agent + " is pure and must not use clock.Now: a.go"},
		{"randomness", pkg{agent, nil, nil, file(good + "import \"math/rand/v2\"\nvar n = rand.IntN(6)\n")}, agent + " is pure and must not use rand.IntN: a.go"},
		{"goroutine", pkg{agent, nil, nil, file(good + "func f() { go f() }\n")}, agent + " is pure and must not start goroutines: a.go"},
		{"printing", pkg{agent, nil, nil, file(good + "func f() { println() }\n")}, agent + " is pure and must not call println: a.go"},
		{"goroutine that a simulation cannot see", pkg{nodeclient, nil, nil, file(good + "import \"context\"\nvar f = context.AfterFunc\n")},
			nodeclient + " runs in simulated time and must not use context.AfterFunc: a.go"},
		{"linked package", pkg{"cmd/muster-host", nil, []string{"fmt", "database/sql"}, file(good)}, "cmd/muster-host must not link database/sql"},
		{"go statement", pkg{"cmd/musterd", nil, nil, file(good + "func f() { go f() }\n")}, unsafeGoroutine},
		{"wait group", pkg{"cmd/musterd", nil, nil, file(good + "func f() { s.work.Go(f) }\n")}, unsafeGoroutine},
		{"timer", pkg{"cmd/musterd", nil, nil, file(good + "func f() { time.AfterFunc(1, f) }\n")}, unsafeGoroutine},
		{"safe goroutine", pkg{"cmd/musterd", nil, nil, file(good + "func f() { safego.Go(nil, f) }\n")}, ""},
		{"test hook", pkg{"low", nil, nil, file(good + "var x = b.CacheForTest()\n")}, "low must not use CacheForTest outside tests and testhooks.go: a.go"},
		{"no comment", pkg{"low", nil, nil, file("package a\n")}, "low has 0 package comments, not one: "},
		{"two comments", pkg{"low", nil, nil, map[string]*ast.File{"a.go": file(good)["a.go"], "b.go": file(good)["a.go"]}}, "low has 2 package comments, not one: a.go, b.go"},
	} {
		if got := strings.Join(findViolations([]pkg{c.pkg}), "\n"); got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}
