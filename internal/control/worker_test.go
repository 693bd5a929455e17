package control_test

import (
	"context"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/store"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/proto/enrolltoken"
)

// Ada is who changes things in these tests, beside the control planes.
var ada = api.Caller{Operator: "ada", Role: api.Admin}

// workers are nodes that live by package host, on machines that are made up.
// Time is fast for them: a second of theirs takes a tenth.
type workers struct {
	testing.TB
	s     *fleet.Fleet // of the same database: an operator's hand
	admin func() *client.Client
	urls  func() []string // of the control planes that are up
	plan  func() api.PlanReport
	ca    []byte
	began time.Time

	mu  sync.Mutex
	all []*worker
	// check is called whenever what runs on some machine has changed.
	check func()
}

const quicker = 10

// A worker is one of them: it is the agent.Link of its machine.
type worker struct {
	f        *workers
	n        int
	uuid     string
	node     string
	key      string
	disks    []api.Disk
	ctx      context.Context
	off      context.CancelFunc
	ended    chan error
	identity credential.Identity
	line     *client.Client
	turn     int

	held                agent.PersistedState
	mirrored, described bool

	owned  map[resource.Ref]resource.Owned // under f.mu, as what follows
	stuck  map[resource.Ref]string         // cannot be removed, and why
	wrong  map[resource.Ref]string         // cannot be made, and why
	slow   atomic.Pointer[chan struct{}]   // what it applies waits for this
	told   atomic.Int64                    // answers that brought it something
	cutOff string                          // what it holds of why it was cut off for good; under f.mu
}

// newWorkers works on the database of a place.
func (p *place) newWorkers() *workers {
	p.Helper()
	f := newWorkers(p.TB, p.dir, p.store)
	f.admin = func() *client.Client { return p.admin }
	f.urls = func() []string { return []string{p.c.URL()} }
	f.plan = func() api.PlanReport { r, _ := p.c.LastPlan(); return r }
	return f
}

func newWorkers(t testing.TB, dir, url string) *workers {
	t.Helper()
	f := &workers{TB: t, began: time.Now(), check: func() {}}
	text, err := os.ReadFile(filepath.Join(dir, "master.key"))
	f.ok(err)
	master, err := hex.DecodeString(strings.TrimSpace(string(text)))
	f.ok(err)
	f.s, err = fleet.Open(t.Context(), store.Options{URL: url, MasterKey: master})
	f.ok(err)
	t.Cleanup(func() { f.s.Close() })
	f.ca, err = os.ReadFile(filepath.Join(dir, "tls", "ca.pem"))
	f.ok(err)
	t.Cleanup(f.stop)
	return f
}

func (f *workers) stop() {
	for _, w := range f.all {
		w.off()
		<-w.ended
	}
}

func (f *workers) ok(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

// want has modules wanted.
func (f *workers) want(texts ...string) {
	f.Helper()
	for _, text := range texts {
		m, err := module.Parse("test", []byte(text))
		f.ok(err)
		m.Version = 0
		_, err = f.s.AddModule(f.Context(), time.Now(), ada, m, true)
		f.ok(err)
	}
}

// add brings a machine in, by a token, and lets it live.
func (f *workers) add(labels map[string]string) *worker {
	f.Helper()
	f.mu.Lock()
	w := &worker{f: f, n: len(f.all) + 1}
	f.all = append(f.all, w)
	f.mu.Unlock()
	w.uuid = fmt.Sprintf("6d757374-6572-4000-8000-%012x", w.n)
	w.disks = []api.Disk{{Path: "/dev/sda", Serial: fmt.Sprintf("S%d", w.n), Model: "m", Size: 1 << 40}}
	w.owned, w.stuck, w.wrong = map[resource.Ref]resource.Owned{}, map[resource.Ref]string{}, map[resource.Ref]string{}
	w.comes()
	if labels != nil {
		_, err := f.s.LabelNode(f.Context(), time.Now(), ada, w.node, api.LabelChange{Set: labels})
		f.ok(err)
	}
	return w
}

// comes redeems a token and lives. What an earlier life owned is still there.
func (w *worker) comes() {
	f := w.f
	f.Helper()
	issued, err := f.admin().IssueEnrollmentToken(f.Context(), api.IssueEnrollmentTokenRequest{})
	f.ok(err)
	t, err := enrolltoken.Decode(issued.Token)
	f.ok(err)
	anyone, err := client.New(f.urls()[0], "", client.Trust{CA: f.ca})
	f.ok(err)
	defer anyone.Close()
	reply, err := anyone.Enroll(f.Context(), api.EnrollRequest{
		TokenID: t.ID, Secret: base64.RawURLEncoding.EncodeToString(t.Secret), Nonce: fmt.Sprintf("%032x", time.Now().UnixNano()),
		ServerUUID: w.uuid, Hostname: fmt.Sprintf("w%d", w.n), Sysinfo: w.facts().Sysinfo(),
	})
	f.ok(err)
	w.node, w.key, w.held, w.line, w.mirrored, w.described = reply.NodeID, reply.APIKey, agent.PersistedState{}, nil, false, false
	w.on()
}

func (w *worker) facts() inventory.Facts {
	return inventory.Facts{UUID: w.uuid, Hostname: fmt.Sprintf("w%d", w.n), Serial: fmt.Sprintf("B-%d", w.n), MemoryMiB: 64 << 10, CPUs: 16, Disks: w.disks}
}

// on switches the machine on, and cut cuts its power.
func (w *worker) on() {
	w.ctx, w.off = context.WithCancel(context.Background())
	ctx, ended := w.ctx, make(chan error, 1)
	w.ended = ended
	go func() {
		err := agent.Run(w)
		if ctx.Err() == nil {
			w.f.Logf("w%d: %v", w.n, err)
		}
		ended <- err
	}()
}

func (w *worker) cut() {
	w.off()
	w.ended <- <-w.ended // it is looked at again
}

// The caller holds f.mu.
func (f *workers) runs(module string) (on []*worker) {
	for _, w := range f.all {
		for ref := range w.owned {
			if strings.HasPrefix(string(ref), "file:/"+module+"/") {
				on = append(on, w)
			}
		}
	}
	return on
}

// on are the names of those workers, in order.
func (f *workers) on(module string) string {
	f.mu.Lock()
	defer f.mu.Unlock()
	var names []string
	for _, w := range f.runs(module) {
		names = append(names, fmt.Sprintf("w%d", w.n))
	}
	slices.Sort(names)
	return strings.Join(names, " ")
}

// target is the blueprint that is the target now.
func (f *workers) target() *api.Blueprint {
	f.Helper()
	_, b, err := f.s.Target(f.Context())
	f.ok(err)
	if b == nil {
		return &api.Blueprint{}
	}
	return b
}

// says tells whether the newest plan says something.
func (f *workers) says(text string) bool {
	r := f.plan()
	return slices.ContainsFunc(slices.Concat(r.Done, r.Waits, r.Refused, r.Notes), func(l api.PlanLine) bool { return strings.Contains(l.Text, text) })
}

// share is what the target says of a worker.
func (w *worker) share() api.BlueprintNode {
	b := w.f.target()
	for _, n := range b.Nodes {
		if n.ID == w.node {
			return n
		}
	}
	return api.BlueprintNode{}
}

func (w *worker) state() (api.NodePolicy, api.NodeState) {
	w.f.Helper()
	d, err := w.f.s.Node(w.f.Context(), w.node)
	w.f.ok(err)
	return d.Policy, d.State
}

func (w *worker) raise(e api.Event) {
	w.f.Helper()
	_, err := w.f.s.TransitionNode(w.f.Context(), time.Now(), ada, w.node, e)
	w.f.ok(err)
}

func (w *worker) expunge() {
	w.f.Helper()
	_, err := w.f.s.ExpungeNode(w.f.Context(), time.Now(), ada, w.node, api.ExpungeRequest{Confirm: w.uuid, Reason: "it burns"})
	w.f.ok(err)
}

// until waits for something that comes by itself.
func (f *workers) until(what string, is func() bool) {
	f.Helper()
	for end := time.Now().Add(2 * time.Minute); !is(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			text, _ := json.MarshalIndent(f.target().Nodes, "", " ")
			f.Fatalf("it never came: %s\n%s", what, text)
		}
	}
}
