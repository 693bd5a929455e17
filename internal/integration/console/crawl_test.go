package console_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"golang.org/x/net/html"

	"muster.internal/api"
	"muster.internal/internal/control/console"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// A crawl visits the pages and dialogs that can be reached from the overview.
type crawl struct {
	pages   map[string][]string // visited URLs, by pattern
	dialogs map[string]string   // by action ID: a URL, preferably one whose dialog can be submitted
}

// maxVisits limits the pages per pattern and set of parameters, and the attempts to find an
// object that an action applies to.
const maxVisits = 3

// crawlConsole calls inspect for each response.
func crawlConsole(v *visitor, inspect func(path string, r response), also ...string) crawl {
	patterns := http.NewServeMux()
	for _, p := range append(console.PagePatternsForTest(), "/actions/{id}") {
		patterns.Handle(p, http.NotFoundHandler())
	}
	c := crawl{map[string][]string{}, map[string]string{}}
	queue := append([]string{"/", "/machines/" + dev.DemoFaultyNode}, also...)
	seen, visits, usable := map[string]bool{}, map[string]int{}, map[string]bool{}
	for ; len(queue) > 0; queue = queue[1:] {
		path := queue[0]
		request := httptest.NewRequest(http.MethodGet, path, nil)
		_, pattern := patterns.Handler(request)
		action, isDialog := strings.CutPrefix(request.URL.Path, "/actions/")
		shape := pattern + strings.Join(slices.Sorted(maps.Keys(request.URL.Query())), "&")
		if isDialog {
			shape += action
		}
		if seen[path] || usable[action] || visits[shape] >= maxVisits {
			continue
		}
		seen[path] = true
		visits[shape]++
		r := v.get(path)
		inspect(path, r)
		if isDialog {
			c.dialogs[action], usable[action] = path, r.element("dialog-blocked") == nil && textOf(r.element("dialog-error")) == ""
		} else {
			c.pages[pattern] = append(c.pages[pattern], path)
		}
		var found []string
		for n := range r.root.Descendants() {
			_, isFile := attribute(n, "download")
			if link, _ := attribute(n, "href"); n.Data == "a" && strings.HasPrefix(link, "/") && !isFile {
				found = append(found, link)
			}
			// A bulk action is reached through the rows' menus, because it needs a selection.
			if link, ok := attribute(n, "data-dialog"); ok && !isBulkButton(n) {
				found = append(found, link)
			}
		}
		queue = append(queue, found...)
	}
	return c
}

func isBulkButton(n *html.Node) bool {
	id, _ := attribute(n.Parent.Parent, "id")
	return id == "bulk"
}

// hostile is what a machine might report to attack a browser or a shell.
const hostile = `"'><img src=x onerror=alert(1) class=injected></textarea><script class=injected>alert(1)</script>{{.}}$(touch injected)` + "`touch injected`\u202e\x1b[2J"

// identifier matches the JSON fields that select other objects or have a fixed format.
var identifier = regexp.MustCompile(`(^|_)(id|ids|uuid|mac|state|status|kind|policy|mode|scope|role|at|since|until|seen|linked|deadline|token|next|module|machine|node|severity|outcome|verdict|health|digest|actions)$`)

var timeOrPacket = regexp.MustCompile(`^\d{4}-\d\d-\d\dT|^[A-Za-z0-9+/=]{100,}$`)

// poison appends hostile to every other string in a decoded JSON value.
func poison(key string, v any) any {
	switch v := v.(type) {
	case map[string]any:
		for k := range v {
			v[k] = poison(k, v[k])
		}
	case []any:
		for i := range v {
			v[i] = poison(key, v[i])
		}
	case string:
		if !identifier.MatchString(key) && !timeOrPacket.MatchString(v) && !slices.Contains(linkedNames, v) {
			return v + hostile
		}
	}
	return v
}

// linkedNames are the names that operators chose for the demo's objects. They are left
// intact, so that links to the objects work.
var linkedNames = []string{"cache", "ntp", "orders-db", "storefront", "simulated-1", "alerts"}

// newProxy returns the fleet's API as a handler, for a console that a test configures.
func (f *fleet) newProxy() *httputil.ReverseProxy {
	target, err := url.Parse(f.URL())
	check(f.t, err)
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.Transport = f.transport
	return proxy
}

// newHostileConsole returns the URL of a console whose API responses are poisoned, as if
// the control plane validated nothing that machines report.
func newHostileConsole(t *testing.T, f *fleet) string {
	proxy := f.newProxy()
	proxy.ModifyResponse = func(r *http.Response) error {
		var body any
		d := json.NewDecoder(r.Body)
		d.UseNumber()
		if err := d.Decode(&body); err != nil && !errors.Is(err, io.EOF) {
			return err
		}
		r.Body.Close()
		if r.StatusCode < http.StatusBadRequest {
			body = poison("", body)
		}
		b, err := json.Marshal(body)
		r.Body = io.NopCloser(bytes.NewReader(b))
		r.Header.Del("Content-Length")
		return err
	}
	server := httptest.NewServer(console.New(proxy, console.Options{}))
	t.Cleanup(server.Close)
	return server.URL
}

// checkMarkup reports content that could run code, load something from elsewhere or hide
// text, and element IDs that occur twice.
func checkMarkup(t *testing.T, path string, r response) {
	t.Helper()
	ids := map[string]bool{}
	for n := range r.root.Descendants() {
		if n.Type == html.TextNode && n.Parent.Data != "textarea" && strings.ContainsAny(n.Data, "\u202e\x1b") {
			t.Errorf("%s: <%s> has control characters: %.80q", path, n.Parent.Data, n.Data)
		}
		if _, hasSource := attribute(n, "src"); n.Type == html.ElementNode && n.Data == "script" && !hasSource {
			t.Errorf("%s has an inline script", path)
		}
		for _, a := range n.Attr {
			isURL := slices.Contains([]string{"href", "src", "action", "data-dialog", "data-stream"}, a.Key)
			isLocal := a.Val == "" || a.Val[0] == '#' || a.Val[0] == '/' && !strings.HasPrefix(a.Val, "//")
			if strings.HasPrefix(a.Key, "on") || a.Key == "style" || a.Val == "injected" || isURL && !isLocal || a.Key == "id" && ids[a.Val] {
				t.Errorf("%s: <%s> has %s=%q", path, n.Data, a.Key, a.Val)
			}
			if a.Key == "id" {
				ids[a.Val] = true
			}
		}
	}
}

// equivalentCommand returns the command line that a dialog shows, or "".
func equivalentCommand(r response) string {
	return strings.TrimPrefix(textOf(r.element("dialog-command")), "Equivalent command")
}

// runInShell runs a command line with the given definition of muster, and fails if it has
// any other effect.
func runInShell(t *testing.T, muster, line string) (exitCode int, output string) {
	t.Helper()
	self, err := os.Executable()
	check(t, err)
	dir := t.TempDir()
	cmd := exec.CommandContext(t.Context(), "sh", "-c", "set -e; muster() { "+muster+"; }\n"+line)
	cmd.Dir, cmd.Env = dir, []string{"SELF=" + self, asCLI + "=1", "MUSTER_URL=https://127.0.0.1:1", "HOME=" + dir, "PATH=" + os.Getenv("PATH")}
	out, _ := cmd.CombinedOutput() // the exit code is returned
	if _, err := os.Stat(filepath.Join(dir, "injected")); err == nil {
		t.Errorf("pasting this command runs reported text: %s", line)
	}
	return cmd.ProcessState.ExitCode(), string(out)
}

// checkCommand runs a dialog's command without credentials, and reports a usage error.
func checkCommand(t *testing.T, action, line string) {
	t.Helper()
	const exitUsage = 2
	muster := `"$SELF" "$@"`
	if regexp.MustCompile(`[ =][A-Z]{3,}(=[A-Z]+)?( |$)|\.(yaml|csv)\b`).MatchString(line) { // a placeholder or a file that does not exist
		if before, after, found := strings.Cut(line, " -- "); found { // no flag may follow
			line = before + " --help -- " + after
		} else {
			muster += " --help"
		}
	}
	if code, out := runInShell(t, muster, line); code == exitUsage || !strings.HasPrefix(line, "muster ") {
		t.Errorf("action %s shows an invalid command: %s\n%s", action, line, out)
	}
}

// fillIn returns a dialog's form with every required field and confirmation filled in.
func fillIn(r response) url.Values {
	form := r.form()
	for n := range r.root.Descendants() {
		name, _ := attribute(n, "name")
		_, required := attribute(n, "required")
		switch class, _ := attribute(n.Parent, "class"); {
		case n.Data == "input" && strings.Contains(class, "confirmation-field"):
			_, want, _ := strings.Cut(textOf(n.Parent.FirstChild), ": ")
			form.Set(name, want)
		case name == "accept-impact":
			module, _ := attribute(n, "value")
			form.Add(name, module)
		case required && form.Get(name) == "":
			form.Set(name, "something-to-submit")
		}
	}
	return form
}

// addObjects adds the kinds of object that the demo fleet lacks.
func (f *fleet) addObjects() {
	t, ctx := f.t, f.t.Context()
	node, err := f.admin.MachineView(ctx, "r1-n01")
	check(t, err)
	check(t, errorOf(f.admin.Register(ctx, api.RegisterRequest{ServerUUID: "0badc0de-0000-4000-8000-000000000001", Hostname: "a-pending", Sysinfo: json.RawMessage(`{"UUID": "0badc0de-0000-4000-8000-000000000001", "Serial Number": "PENDING1"}`)})))
	check(t, errorOf(f.admin.ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{{Serial: "EXPECTED1", Hostname: "expected1"}}})))
	check(t, errorOf(f.admin.AddClaim(ctx, api.CreateClaimRequest{NodeID: node.NodeID, Holder: "scheduler", Reason: "a batch job"})))
	check(t, errorOf(f.admin.SetSecret(ctx, "token", api.SecretValue{Value: "secret-value"})))
	check(t, errorOf(f.admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})))
	check(t, errorOf(f.admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})))
	check(t, errorOf(f.admin.TransitionNode(ctx, node.NodeID, lifecycle.NoProvision)))
	check(t, errorOf(f.admin.OpenWindow(ctx, api.EnrollmentWindow, api.OpenWindowRequest{Duration: 3600})))
	check(t, errorOf(f.admin.SetBootRecord(ctx, node.MAC, api.BootChange{Mode: new(api.RescueMode)})))
	check(t, errorOf(f.admin.AddWebhook(ctx, api.AddWebhookRequest{Name: "alerts", URL: "http://127.0.0.1:1/", Kinds: []string{"webhook"}})))
	check(t, errorOf(f.admin.TestWebhook(ctx, "alerts")))
	policy, err := f.admin.BootPolicy(ctx)
	check(t, err)
	policy.SSHKeys = []string{"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIIS63ebfnCFJChgQyK0mc3lgdo7s0Z5ItsjMdMX7tH/z ada@laptop"}
	check(t, errorOf(f.admin.SetBootPolicy(ctx, policy)))
	check(t, errorOf(f.admin.SetFirmwareMinimum(ctx, api.FirmwareMinimum{Vendor: "SIMDISK", Part: "Flash 3", Version: "2"})))
	odd, err := f.admin.MachineView(ctx, dev.DemoOddNode)
	check(t, err)
	check(t, f.admin.AcceptDifferences(ctx, odd.NodeID, api.AcceptanceChange{Accept: map[string]string{"BIOS setting LogicalProc": "Disabled"}}))
	check(t, errorOf(f.admin.AddSharedIdentity(ctx, api.SharedIdentity{Kind: api.SharedSerial, Value: "SHARED1"})))
}

func TestEveryPageAndDialog(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 162, dev.Config{Demo: true})
	ctx, cancel := context.WithTimeout(t.Context(), testbed.Patience)
	defer cancel()
	check(t, f.WaitForDemo(ctx))
	f.addObjects()

	const maxFirstLoad = 300_000
	admin := f.signIn(f.URL(), "alice", api.Admin)
	assetBytes := 0
	for _, asset := range slices.Compact(slices.Sorted(slices.Values(regexp.MustCompile(`/static/[^"#]+`).FindAllString(admin.get("/").body, -1)))) {
		r := admin.get(asset)
		if assetBytes += len(r.body); r.StatusCode != http.StatusOK {
			t.Errorf("%s: %s", asset, r.Status)
		}
	}
	largest := 0
	found := crawlConsole(admin, func(path string, r response) {
		if r.StatusCode != http.StatusOK || strings.Contains(r.body, "%!") || strings.Contains(r.body, "secret-value") {
			t.Errorf("%s: %s\n%.600s", path, r.Status, textOf(r.root))
		}
		largest = max(largest, len(r.body))
		checkMarkup(t, path, r)
	}, "/placements/build-vm-1", "/machines/"+dev.DemoOddNode+"/hardware") // a guest, and a node with differences
	if t.Logf("assets: %d bytes; largest page: %d bytes", assetBytes, largest); assetBytes+largest > maxFirstLoad {
		t.Errorf("a first load takes up to %d bytes", assetBytes+largest)
	}
	for _, pattern := range console.PagePatternsForTest() {
		if len(found.pages[pattern]) == 0 {
			t.Errorf("no link leads to %s", pattern)
		}
	}
	// The other actions need objects in rare states. They must at least refuse cleanly.
	for _, id := range console.ActionIDsForTest() {
		if found.dialogs[id] == "" {
			t.Logf("no enabled button leads to action %s", id)
			found.dialogs[id] = "/actions/" + id + "?id=" + dev.DemoFaultyNode
		}
	}
	actions := slices.Sorted(maps.Keys(found.dialogs))

	t.Run("a node links to its own claims", func(t *testing.T) {
		node, err := f.admin.MachineView(t.Context(), "r1-n01")
		check(t, err)
		link := regexp.MustCompile(`/placements/claims\?[^"]+`).FindString(admin.get("/machines/" + node.ID).body)
		if r := admin.get(link); r.form().Get("machine") != node.NodeID || !strings.Contains(r.body, "a batch job") {
			t.Errorf("%q does not list the claims of node %s:\n%s", link, node.NodeID, textOf(r.root))
		}
	})

	t.Run("the overview offers each kind of approval", func(t *testing.T) {
		for _, action := range []string{"approve-machine", "approve-setup"} {
			if !strings.Contains(admin.get("/?attention=more").body, "/actions/"+action+"?id=") {
				t.Errorf("no button leads to %s", action)
			}
		}
	})

	t.Run("commands are valid, and previews change nothing", func(t *testing.T) {
		for _, id := range actions {
			r := admin.get(found.dialogs[id])
			if r.element("field-reason") != nil {
				r = admin.post(found.dialogs[id], r.form("reason", "a reason", "preview", "true"))
			}
			if line := equivalentCommand(r); line != "" {
				checkCommand(t, id, line)
			} else if submit := r.element("dialog-submit"); submit != nil {
				if _, disabled := attribute(submit, "disabled"); !disabled {
					t.Errorf("action %s shows no equivalent command", id)
				}
			}
			form := fillIn(r)
			form.Set("preview", "true")
			admin.post(found.dialogs[id], form)
		}
		if changes := f.changesBy("alice"); len(changes) > 0 {
			t.Errorf("changes: %v", changes)
		}
	})

	t.Run("reported strings are inert", func(t *testing.T) {
		v := f.signIn(newHostileConsole(t, f), "bob", api.Admin)
		var paths []string
		for _, visited := range found.pages {
			paths = append(paths, visited...)
		}
		shown := 0
		for _, path := range slices.AppendSeq(paths, maps.Values(found.dialogs)) {
			r := v.get(path)
			checkMarkup(t, path, r)
			if r.StatusCode >= http.StatusInternalServerError {
				t.Errorf("%s: %s", path, r.Status)
			}
			if strings.Contains(textOf(r.element("content"))+textOf(r.element("dialog-form")), "onerror=alert(1)") {
				shown++
			}
			if line := equivalentCommand(r); line != "" {
				runInShell(t, "true", line)
			}
		}
		if shown < len(paths)/2 {
			t.Errorf("only %d pages showed the hostile text", shown)
		}
	})

	t.Run("a viewer changes nothing", func(t *testing.T) {
		v := f.signIn(f.URL(), "carol", api.Viewer)
		for pattern, visited := range found.pages {
			if r := v.get(visited[0]); r.StatusCode != http.StatusOK && r.StatusCode != http.StatusForbidden {
				t.Errorf("%s: %s", pattern, r.Status)
			}
		}
		if r := v.get("/machines/" + dev.DemoFaultyNode); strings.Contains(r.body, "/actions/node-") || strings.Contains(r.body, "/logs") {
			t.Error("the page offers what a viewer cannot use")
		}
		if r := v.get("/logs/stream?node=" + f.waitForStatus(dev.DemoFaultyNode, api.StatusInService).NodeID); !strings.Contains(r.body, "may not do this") {
			t.Errorf("the log stream returned %.200q", r.body)
		}
		for _, id := range actions {
			v.post(found.dialogs[id], fillIn(v.get(found.dialogs[id])))
		}
		if changes := f.changesBy("carol"); len(changes) > 0 {
			t.Errorf("changes: %v", changes)
		}
	})

	t.Run("a limited maintainer is offered what works, and sees no other node", func(t *testing.T) {
		own := f.waitForStatus(dev.DemoFaultyNode, api.StatusInService)
		check(t, errorOf(f.admin.ChangeMachines(t.Context(), api.MachineChange{
			IDs: []string{own.NodeID}, Labels: api.LabelChange{Set: map[string]string{"team": "a"}},
		})))
		v := f.signIn(f.URL(), "dave", api.Maintainer)
		form := admin.get("/actions/operator-set?name=dave").form("selector", "team=a")
		if r := admin.post("/actions/operator-set?name=dave", form); !r.succeeded() {
			t.Fatal(textOf(r.root))
		}
		nodes, err := api.All(t.Context(), f.admin.Nodes, api.NodeFilter{})
		check(t, err)
		seen := crawlConsole(v, func(path string, r response) {
			if r.StatusCode != http.StatusOK {
				t.Errorf("%s is offered, but fails: %.300s", path, textOf(r.element("content")))
			}
			if strings.HasPrefix(path, "/docs/") {
				return // its fixed text uses the demo's serial numbers as examples
			}
			for _, n := range nodes {
				if n.ID != own.NodeID && (strings.Contains(r.body, n.ID) || n.Serial != "" && strings.Contains(r.body, n.Serial)) {
					t.Errorf("%s mentions node %s", path, n.Title())
				}
			}
		})
		for id, path := range seen.dialogs {
			if r := v.get(path); strings.Contains(r.body, "may not do this") {
				t.Errorf("%s is offered, but refused", id)
			}
		}
		for _, id := range []string{"node-cordon", "node-drain", "node-reboot"} {
			if seen.dialogs[id] == "" {
				t.Errorf("%s is not offered", id)
			}
		}
	})

	t.Run("every dialog can be submitted", func(t *testing.T) {
		succeeded := 0
		for _, id := range actions {
			form := fillIn(admin.get(found.dialogs[id]))
			form.Set("preview", "true")
			preview := admin.post(found.dialogs[id], form)
			form.Del("preview")
			form.Set("revision", preview.form().Get("revision"))
			r := admin.post(found.dialogs[id], form)
			_, marked, _ := strings.Cut(r.body, `aria-invalid="true"`)
			switch {
			case r.succeeded():
				succeeded++
			case r.StatusCode >= http.StatusInternalServerError:
				t.Errorf("%s: %s: %s", id, r.Status, textOf(r.element("dialog-error")))
			case r.StatusCode == http.StatusUnauthorized: // it deleted this operator
				admin = f.signIn(f.URL(), "after-"+id, api.Admin)
			case r.element("dialog-submit") != nil && marked == "" && textOf(r.element("dialog-error"))+textOf(r.element("dialog-blocked")) == "":
				t.Errorf("%s failed without a message", id)
			}
		}
		// The rest need meaningful input, or an object that an earlier action changed.
		if t.Logf("%d of %d actions succeeded", succeeded, len(actions)); succeeded < len(actions)/3 {
			t.Errorf("only %d of %d actions succeeded", succeeded, len(actions))
		}
	})
}
