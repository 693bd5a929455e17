package controltest

import (
	"fmt"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/sys/metrics"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/nodetest"
)

// RefuseAnonymous records a failed login from the given source address.
func RefuseAnonymous(c *control.Control, source string) {
	c.Events.ObserveRefusal(httpapi.Refusal{Caller: api.Caller{Source: source}, Operation: "login", Code: api.CodeUnauthenticated})
}

// MigratedDir returns a new state directory whose database is already migrated.
func MigratedDir(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	if err := dbtest.CreateFile(t.Context(), filepath.Join(dir, "muster.db")); err != nil {
		t.Fatal(err)
	}
	return dir
}

// A Clock is set by a test and read by the control plane's goroutines.
type Clock struct {
	Start   time.Time
	elapsed atomic.Int64
}

// Now returns Start plus all advances.
func (c *Clock) Now() time.Time { return c.Start.Add(time.Duration(c.elapsed.Load())) }

// Advance moves the clock forward.
func (c *Clock) Advance(d time.Duration) { c.elapsed.Add(int64(d)) }

// OpenControl returns an open control plane that has not been started, and its clock.
func OpenControl(t *testing.T) (*control.Control, *Clock) {
	t.Helper()
	clock := &Clock{Start: time.Now()}
	c, err := control.Open(t.Context(), control.Config{Dir: MigratedDir(t), Now: clock.Now})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c, clock
}

// Root is the admin as whom tests call a control plane directly, without HTTP.
var Root = api.Caller{Operator: "ada", Role: api.Admin}

// NewKey creates an API key.
func NewKey(t *testing.T, c *control.Control, n api.CreateKeyRequest) api.CreatedKey {
	t.Helper()
	k, err := c.As(Root).CreateKey(t.Context(), n)
	if err != nil {
		t.Fatal(err)
	}
	return k
}

// A ReplicaPair is one node and two replicas that share a database and a clock.
type ReplicaPair struct {
	*testing.T
	*Clock
	A, B *control.Features
	Node api.Caller
}

// NewReplicaPair opens the replicas and enrolls the node. It makes the test parallel.
func NewReplicaPair(t *testing.T) *ReplicaPair {
	t.Parallel()
	f := &ReplicaPair{T: t, Clock: &Clock{Start: StartTime}}
	a, err := control.Open(t.Context(), control.Config{Dir: MigratedDir(t), Now: f.Now})
	f.OK(err)
	t.Cleanup(func() { a.Close() })
	f.A, f.B = a.Features, control.NewFeatures(a.Core.Store, control.Config{Now: f.Now})
	f.Node = api.Caller{NodeID: EnrollNode(t, a)}
	return f
}

// OK ends the test if err is not nil.
func (f *ReplicaPair) OK(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

// Poll advances the clock by a second, and begins a long poll on replica c as the node's agent would.
func (f *ReplicaPair) Poll(c *control.Features, p api.LinkPoll) *delivery.Poll {
	f.Helper()
	f.Advance(time.Second)
	q, err := c.Delivery.BeginPoll(f.Context(), f.Node, p)
	f.OK(err)
	f.AsksForProbe(q) // called only to make the replica process the poll once
	return q
}

// Probe makes replica c ask the agent for a health probe. It then advances the clock by answerAfter, and
// returns a new poll in which the agent says that it has made the probe.
func (f *ReplicaPair) Probe(c *control.Features, answerAfter time.Duration) *delivery.Poll {
	f.Helper()
	q := f.Poll(c, api.LinkPoll{Capability: api.Capability})
	f.Advance(2 * time.Second) // probe requests are rate limited
	if !c.Core.Presence.RequestProbe(f.Now(), f.Node.NodeID) || !f.AsksForProbe(q) {
		f.Fatal("the agent was not asked for a probe")
	}
	q.End()
	f.Advance(answerAfter - time.Second) // Poll adds the last second
	return f.Poll(c, api.LinkPoll{Capability: api.Capability, Probed: true})
}

// AsksForProbe reports whether the answer to q asks the agent for a probe.
func (f *ReplicaPair) AsksForProbe(q *delivery.Poll) bool {
	f.Helper()
	a, hasUpdate, err := q.Check(f.Context())
	f.OK(err)
	return a.Probe && hasUpdate
}

// Expect checks that both replicas report the given values for whether the node is connected, and for the
// time since its agent last confirmed the health of its placements. The argument when names the step of
// the test in the failure message.
func (f *ReplicaPair) Expect(when string, linked bool, age time.Duration) {
	f.Helper()
	for i, c := range []*control.Features{f.A, f.B} {
		n, err := c.Nodes.LoadNode(f.Context(), f.Node.NodeID)
		f.OK(err)
		c.Core.Presence.FillLink(f.Now(), &n.Node)
		if got := planning.EvidenceAge(n.Link, f.Now()); n.Link.Linked != linked || got != age {
			f.Errorf("%s, replica %d: linked %v, age %v; want %v, %v", when, i, n.Link.Linked, got, linked, age)
		}
	}
}

// WantMetrics scrapes c until the result has all the lines, and returns that result. It retries because
// a scrape on a busy machine may time out, and then lacks the metrics that come from the database.
func WantMetrics(t *testing.T, c *control.Control, lines ...string) string {
	t.Helper()
	var text string
	testbed.WaitForSuccess(t, "the metrics", func() error {
		w := httptest.NewRecorder()
		metrics.Handler(c.Core.Metrics, c.Core.Log).ServeHTTP(w, httptest.NewRequest("GET", "/metrics", nil))
		text = w.Body.String()
		for _, line := range lines {
			if !strings.Contains(text, "\n"+line+"\n") {
				return fmt.Errorf("status %d, and no line %s in\n%s", w.Code, line, text)
			}
		}
		return nil
	})
	return text
}

// EnrollNode enrolls a machine and returns its node ID.
func EnrollNode(t *testing.T, c *control.Control) (node string) {
	t.Helper()
	issued, err := c.As(Root).IssueEnrollmentToken(t.Context(), api.IssueEnrollmentTokenRequest{})
	if err != nil {
		t.Fatal(err)
	}
	const uuid = "6d757374-6572-4000-8000-000000000001"
	r, err := nodetest.Enroll(t.Context(), c.As(api.Caller{Source: "192.0.2.9"}), issued.Token, api.EnrollRequest{
		ServerUUID: uuid,
		Hostname:   "n1",
		Sysinfo:    []byte(`{"UUID":"` + uuid + `"}`),
	})
	if err != nil {
		t.Fatal(err)
	}
	return r.NodeID
}

// LoadMasterKey returns the first master key in the file at path. It creates the file if it is missing.
func LoadMasterKey(path string) ([]byte, error) {
	if err := keys.CreateMasterKey(path); err != nil {
		return nil, err
	}
	keys, err := keys.ReadMasterKeys(path)
	if err != nil {
		return nil, err
	}
	return keys[0], nil
}

// Status returns the fleet's status according to replica A.
func (f *ReplicaPair) Status() api.FleetStatus {
	f.Helper()
	s, err := f.A.As(Root).FleetStatus(f.Context(), api.StatusFilter{})
	f.OK(err)
	return s
}

// ImportMachine tells replica A to expect a machine with this serial number, as "muster machine import" does.
func (f *ReplicaPair) ImportMachine(serial string) {
	f.Helper()
	_, err := f.A.As(Root).ImportMachines(f.Context(), api.MachineImport{Rows: []api.ExpectedRow{{Serial: serial}}})
	f.OK(err)
}
