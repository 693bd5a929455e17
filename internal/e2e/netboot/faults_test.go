package netboot

import (
	"context"
	"crypto/ecdh"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/lab"
	"muster.internal/internal/testbed"
)

// failedWith matches a registration that is awaiting setup again, with an error that
// contains all the words.
func failedWith(words ...string) func(api.Registration) bool {
	return func(r api.Registration) bool {
		for _, w := range words {
			if !strings.Contains(r.LastSetupError, w) {
				return false
			}
		}
		return r.State == api.AwaitingSetup
	}
}

// checkNoKeys checks that a failed setup left no valid credential.
func checkNoKeys(t *testing.T, ctx context.Context, s *lab.Site, m *lab.Machine) {
	t.Helper()
	r := must[api.Registration](t)(s.Operator.Registration(ctx, m.UUID))
	if r.BoundKeyID != "" || r.BundleTaken || r.SetupDeadline != nil || r.AssignedImage != nil {
		t.Errorf("the failed setup left key %q, taken %t, deadline %v, image %v", r.BoundKeyID, r.BundleTaken, r.SetupDeadline, r.AssignedImage)
	}
	for _, k := range must[[]api.APIKey](t)(api.All(ctx, s.Operator.Keys, api.KeyFilter{})) {
		if k.Scope == api.ScopeAgent && k.ServerUUID == m.UUID {
			t.Errorf("key %s of %s was not revoked", k.ID, m.UUID)
		}
	}
	if b := must[api.BootRecord](t)(s.Operator.BootRecord(ctx, m.MAC)); b.State != api.Enrolling {
		t.Errorf("boot record is %s, want enrolling", b.State)
	}
}

// surveyedAfter matches a registration that can be approved on a survey taken after at.
// An approval of an older survey is canceled when the machine reconnects.
func surveyedAfter(at time.Time) func(api.Registration) bool {
	return func(r api.Registration) bool {
		return r.State == api.AwaitingSetup && r.SurveyedAt != nil && r.SurveyedAt.After(at)
	}
}

func bootAndSurvey(t *testing.T, ctx context.Context, s *lab.Site, m *lab.Machine) api.Registration {
	t.Helper()
	if err := m.PowerOn(); err != nil {
		t.Fatal(err)
	}
	return must[api.Registration](t)(s.Surveyed(ctx, m))
}

func approve(t *testing.T, ctx context.Context, s *lab.Site, m *lab.Machine, r api.SetupRequest) api.SetupGrant {
	t.Helper()
	_, g, err := s.Approve(ctx, m, r)
	if err != nil {
		t.Fatal(err)
	}
	return g
}

// waitForNode waits for a successful setup and the reboot that follows. Both may
// already have happened.
func waitForNode(t *testing.T, ctx context.Context, s *lab.Site, m *lab.Machine) {
	t.Helper()
	r := must[api.Registration](t)(s.WaitRegistration(ctx, m, "is approved", isApproved))
	must[api.Registration](t)(s.WaitRegistration(ctx, m, "has authenticated with its agent key", refreshedAfter(r.RegisteredAt)))
	checkNode(t, ctx, s, m)
}

// A foreign pool with the same name as muster's stops the setup and is left untouched,
// even on a disk outside the plan. The disk is plugged in after the survey, so only the
// machine can detect it.
func TestLabForeignPool(t *testing.T) {
	testbed.Part(t, "vm-setup-faults")
	t.Parallel()
	ctx, s := newLab(t)
	m := addMachine(t, ctx, s, 1, lab.BIOS)
	foreign := foreignPool(t)
	bootAndSurvey(t, ctx, s, m)
	if err := m.PlugDisk(ctx, foreign, "STRANGE1"); err != nil {
		t.Fatal(err)
	}
	approve(t, ctx, s, m, api.SetupRequest{Layout: "mirror"})
	r := must[api.Registration](t)(s.WaitRegistration(ctx, m, "has rejected the setup", failedWith("zones", "guid")))
	t.Log("reason:", r.LastSetupError)
	checkNoKeys(t, ctx, s, m)
	// The next survey shows the pool, so planning a setup fails.
	reset := time.Now()
	if err := m.Reset(); err != nil {
		t.Fatal(err)
	}
	r = must[api.Registration](t)(s.WaitRegistration(ctx, m, "is surveyed again", surveyedAfter(reset)))
	if len(r.Disks) != 3 {
		t.Fatalf("the survey shows %d disks", len(r.Disks))
	}
	if c := r.Disks[2].Contents; len(c) == 0 || c[0].Name != api.PoolName || c[0].Stamp != "" || c[0].GUID == "" {
		t.Errorf("surveyed contents of the foreign disk: %+v", c)
	}
	if _, err := s.Operator.PlanSetup(ctx, m.UUID, api.SetupRequest{}); !api.IsCode(err, api.CodeConflict) {
		t.Errorf("PlanSetup with a foreign pool: got %v, want a conflict", err)
	}
	m.Cut()
	withZFS(t, fmt.Sprintf("mkdir /run/d; ln -s %s /run/d/disk; zpool import -d /run/d zones; zfs list zones/precious; zpool export zones", foreign))
}

var buildsPool = regexp.MustCompile(`muster-host: setup .*building the pool`)

// interruptSetup cuts a machine's power when its console matches at, and returns once
// it is awaiting setup again. The cut races with the setup: if the machine has already
// stored its credential, it correctly becomes a node, and another machine is tried.
func interruptSetup(t *testing.T, ctx context.Context, s *lab.Site, at *regexp.Regexp) (m *lab.Machine, attempt int64, r api.Registration) {
	t.Helper()
	for n := 1; n <= 3; n++ {
		m = addMachine(t, ctx, s, n, lab.BIOS)
		bootAndSurvey(t, ctx, s, m)
		mark := m.Mark()
		attempt = approve(t, ctx, s, m, api.SetupRequest{Layout: "mirror"}).Attempt
		must[lab.Line](t)(m.WaitFor(ctx, mark, at))
		m.Cut()
		cut := time.Now()
		if err := m.PowerOn(); err != nil {
			t.Fatal(err)
		}
		r = must[api.Registration](t)(s.WaitRegistration(ctx, m, "has reconnected", func(r api.Registration) bool {
			return surveyedAfter(cut)(r) || refreshedAfter(cut)(r)
		}))
		if r.State == api.AwaitingSetup {
			return m, attempt, r
		}
		t.Logf("machine %d stored its credential before the power cut", n)
		m.Cut()
	}
	t.Fatalf("three machines stored their credential before the power cut at %q", at)
	return
}

// Power is lost during setup. The machine reconnects in a new session, the first
// approval is canceled, and a second one succeeds over whatever the first left on disk.
func TestLabPowerCut(t *testing.T) {
	testbed.Part(t, "vm-setup-faults")
	testbed.Alone(t, "it runs a virtual machine on each CPU")
	t.Parallel()
	for _, at := range []struct {
		name string
		seen *regexp.Regexp
	}{
		{"while the pool is built", buildsPool},
		{"before the credential is stored", regexp.MustCompile(`muster-host: setup .*storing the credential`)},
	} {
		t.Run(at.name, func(t *testing.T) {
			t.Parallel()
			ctx, s := newLab(t)
			m, attempt, r := interruptSetup(t, ctx, s, at.seen)
			if r.LastSetupError == "" {
				t.Error("the interrupted setup recorded no error")
			}
			t.Log("reason:", r.LastSetupError)
			checkNoKeys(t, ctx, s, m)
			second := approve(t, ctx, s, m, api.SetupRequest{Layout: "mirror", Rebuild: true})
			if second.Attempt <= attempt {
				t.Errorf("attempt %d, want more than %d", second.Attempt, attempt)
			}
			waitForNode(t, ctx, s, m)
			m.Cut()
			checkDisks(t, ctx, s, m)
		})
	}
}

// impersonate connects to the boot bus from a peer and announces itself as m.
func impersonate(ctx context.Context, s *lab.Site, st *lab.Peer, m *lab.Machine) (*busclient.Conn, error) {
	password, err := os.ReadFile(s.BusPasswordFile()) // an attacker can sniff it from the boot script
	if err != nil {
		return nil, err
	}
	c, err := busclient.Dial(ctx, busclient.Options{Addr: lab.ServerIP + ":5672", User: "muster", Password: strings.TrimSpace(string(password)),
		UUID: m.UUID, MAC: m.MAC, Connect: func(ctx context.Context, addr string) (net.Conn, error) { return st.Dial(ctx, "tcp", addr) }})
	if err != nil {
		return nil, err
	}
	key, err := ecdh.X25519().GenerateKey(rand.Reader)
	if err != nil {
		return nil, err
	}
	f := inventory.Facts{UUID: m.UUID, Serial: m.Serial, Hostname: "innocent", MACs: []string{m.MAC}, AdminMAC: m.MAC,
		PublicKey: base64.StdEncoding.EncodeToString(key.PublicKey().Bytes()), Version: "1", Firmware: "bios"}
	for _, k := range []string{"ur.startup." + m.UUID, "ur.sysinfo." + m.UUID + ".0123456789abcdef"} {
		if err := c.Publish(k, f.Sysinfo()); err != nil {
			return nil, err
		}
	}
	return c, nil
}

// collectDeliveries returns the messages that c receives until it is closed.
func collectDeliveries(ctx context.Context, c *busclient.Conn) <-chan string {
	deliveries := make(chan string, 64)
	go func() {
		defer close(deliveries)
		for {
			d, err := c.Next(ctx)
			if err != nil {
				return
			}
			select {
			case deliveries <- d.Key + " " + string(d.Body):
			default:
			}
		}
	}()
	return deliveries
}

// waitForAudit waits for an audit entry about the machine that contains all the words,
// and returns it.
func waitForAudit(t *testing.T, ctx context.Context, s *lab.Site, m *lab.Machine, words ...string) api.AuditEntry {
	t.Helper()
	var found api.AuditEntry
	err := s.Until(ctx, "an audit entry mentions "+strings.Join(words, ", "), func() (bool, error) {
		es, err := api.All(ctx, s.Operator.Audit, api.AuditFilter{Subject: "registration/" + m.UUID})
		for _, e := range es {
			all := e.Action + " " + string(e.Detail)
			missing := false
			for _, w := range words {
				missing = missing || !strings.Contains(all, w)
			}
			if !missing {
				found = e
				return true, nil
			}
		}
		return false, err
	})
	if err != nil {
		t.Fatal(err)
	}
	return found
}

// An attacker takes over the machine's address and queue name after approval. It
// receives no secrets, the setup is canceled, and the audit log records why.
func TestLabImpostor(t *testing.T) {
	testbed.Part(t, "vm-setup-faults")
	t.Parallel()
	ctx, s := newLab(t)
	m := addMachine(t, ctx, s, 1, lab.BIOS)
	bootAndSurvey(t, ctx, s, m)
	b := must[api.BootRecord](t)(s.Operator.BootRecord(ctx, m.MAC))
	if err := m.Freeze(); err != nil { // so that the real machine cannot respond
		t.Fatal(err)
	}
	first := approve(t, ctx, s, m, api.SetupRequest{Layout: "mirror"})
	st, err := s.NewPeer(ctx, b.Address)
	if err != nil {
		t.Fatal(err)
	}
	c, err := impersonate(ctx, s, st, m)
	if err != nil {
		t.Fatal(err)
	}
	deliveries := collectDeliveries(ctx, c)
	r := must[api.Registration](t)(s.WaitRegistration(ctx, m, "has a canceled setup that names the source address", failedWith(b.Address)))
	t.Log("reason:", r.LastSetupError)
	t.Log("audit entry:", string(waitForAudit(t, ctx, s, m, "void", b.Address).Detail))
	checkNoKeys(t, ctx, s, m)
	c.Close()
	for d := range deliveries {
		// Any client may be asked for a survey, but must not receive a bundle.
		if strings.Contains(d, "MUSTER_BUNDLE") || strings.Contains(d, "muster-host setup") {
			t.Errorf("the impostor was sent %s", d)
		}
	}
	// The real machine reboots, and a new approval succeeds.
	if err := lab.IP(ctx, "-n", st.Name, "link", "set", st.Interface, "down"); err != nil {
		t.Fatal(err)
	}
	m.Cut()
	cut := time.Now()
	if err := m.PowerOn(); err != nil {
		t.Fatal(err)
	}
	must[api.Registration](t)(s.WaitRegistration(ctx, m, "is surveyed again", surveyedAfter(cut)))
	second := approve(t, ctx, s, m, api.SetupRequest{Layout: "mirror"})
	if second.Attempt <= first.Attempt {
		t.Errorf("attempt %d, want more than %d", second.Attempt, first.Attempt)
	}
	waitForNode(t, ctx, s, m)
}

// An attacker uses the machine's queue name from a different address. It is rejected
// and counted in the booter's status, and the setup in progress continues.
func TestLabWrongAddressIsRejected(t *testing.T) {
	testbed.Part(t, "vm-setup-faults")
	t.Parallel()
	ctx, s := newLab(t)
	m := addMachine(t, ctx, s, 1, lab.BIOS)
	bootAndSurvey(t, ctx, s, m)
	if err := m.Freeze(); err != nil { // keep the setup in progress long enough
		t.Fatal(err)
	}
	approve(t, ctx, s, m, api.SetupRequest{Layout: "mirror"})
	must[api.Registration](t)(s.WaitRegistration(ctx, m, "is being set up", func(r api.Registration) bool { return r.BundleTaken }))
	st, err := s.NewPeer(ctx, "10.77.0.66")
	if err != nil {
		t.Fatal(err)
	}
	if c, err := impersonate(ctx, s, st, m); err == nil {
		for d := range collectDeliveries(ctx, c) {
			t.Errorf("the attacker was sent %s", d)
		}
	}
	if err := m.Thaw(); err != nil {
		t.Fatal(err)
	}
	waitForNode(t, ctx, s, m)
	err = s.Until(ctx, "the booter reports the rejected client", func() (bool, error) {
		bs, err := s.Operator.Booters(ctx)
		return err == nil && len(bs) == 1 && bs[0].Counters["bus_refused_names"] > 0, err
	})
	if err != nil {
		t.Error(err)
	}
}

// A setup that is canceled after it was sent to the machine writes nothing, and the
// machine can be approved again without a restart.
func TestLabCanceledSetup(t *testing.T) {
	testbed.Part(t, "vm-setup-faults")
	t.Parallel()
	ctx, s := newLab(t)
	m := addMachine(t, ctx, s, 1, lab.BIOS)
	bootAndSurvey(t, ctx, s, m)
	hashDisks := func() string { return hashFile(t, m.Disk(0)) + hashFile(t, m.Disk(1)) }
	mark, before := m.Mark(), hashDisks()
	if err := m.Freeze(); err != nil { // so that the cancellation comes before the machine can ask
		t.Fatal(err)
	}
	approve(t, ctx, s, m, api.SetupRequest{Layout: "mirror"})
	must[lab.Line](t)(s.Booter.WaitFor(ctx, 0, regexp.MustCompile("step=sent")))
	r := must[api.Registration](t)(s.Operator.TransitionRegistration(ctx, m.UUID, lifecycle.CancelSetup))
	if r.SetupPermit != lifecycle.NoPermit {
		t.Errorf("the canceled setup had the permit %q, want none", r.SetupPermit)
	}
	if err := m.Thaw(); err != nil {
		t.Fatal(err)
	}
	must[lab.Line](t)(m.WaitFor(ctx, mark, regexp.MustCompile("the setup was canceled")))
	if hashDisks() != before {
		t.Error("the canceled setup changed the disks")
	}
	checkNoKeys(t, ctx, s, m)
	approve(t, ctx, s, m, api.SetupRequest{Layout: "mirror"})
	waitForNode(t, ctx, s, m)
}

// The servers are killed at several points during setup. The setup either succeeds, or
// fails cleanly and is approved again. Exactly one node results.
func TestLabKills(t *testing.T) {
	testbed.Part(t, "vm-setup-faults")
	t.Parallel()
	points := []*regexp.Regexp{
		nil, // immediately after approval
		buildsPool,
		regexp.MustCompile(`muster-host: setup is complete`),
	}
	for _, order := range [][]string{{"musterd", "muster-booter", "musterd"}, {"muster-booter", "musterd", "muster-booter"}} {
		t.Run(strings.Join(order, ", "), func(t *testing.T) {
			t.Parallel()
			ctx, s := newLab(t)
			m := addMachine(t, ctx, s, 1, lab.BIOS)
			bootAndSurvey(t, ctx, s, m)
			mark, before := m.Mark(), time.Now()
			approve(t, ctx, s, m, api.SetupRequest{Layout: "mirror"})
			for n, source := range order {
				if points[n] != nil {
					must[lab.Line](t)(m.WaitFor(ctx, mark, points[n]))
				}
				if n == 0 && source == "muster-booter" { // at this point the script may or may not have reached the machine
					must[lab.Line](t)(s.Booter.WaitFor(ctx, 0, regexp.MustCompile("step=sent")))
				}
				var disconnected time.Time // the machine's connection, and with it its survey, outlasts musterd
				if source == "muster-booter" {
					disconnected = time.Now()
				}
				killAndRestart(t, map[string]*lab.Program{"musterd": s.Control, "muster-booter": s.Booter}[source])
				if n == 0 {
					ensureSetupRunning(t, ctx, s, m, mark, disconnected)
				}
			}
			must[api.Registration](t)(s.WaitRegistration(ctx, m, "is approved", isApproved))
			must[api.Registration](t)(s.WaitRegistration(ctx, m, "has authenticated with its agent key", refreshedAfter(before)))
			checkNode(t, ctx, s, m)
			m.Cut()
			checkDisks(t, ctx, s, m)
		})
	}
}

func killAndRestart(t *testing.T, p *lab.Program) {
	t.Helper()
	if err := p.Kill(); err != nil {
		t.Fatal(err)
	}
	if err := p.Start(); err != nil {
		t.Fatal(err)
	}
}

// ensureSetupRunning waits until the machine's console shows that it is building its
// pool. A fetched bundle is not enough: a booter killed before sending the script loses
// the approved session, and a killed musterd can lose the answer with the bundle. In those
// cases the setup must fail cleanly, and it is approved again. That approval waits for a
// survey taken after the machine was disconnected, if it was, because an approval of an
// older survey is canceled when the machine reconnects.
func ensureSetupRunning(t *testing.T, ctx context.Context, s *lab.Site, m *lab.Machine, mark int, disconnected time.Time) {
	t.Helper()
	builds := func() bool {
		return slices.ContainsFunc(m.Lines(mark), func(l lab.Line) bool { return buildsPool.MatchString(l.Text) })
	}
	r := must[api.Registration](t)(s.WaitRegistration(ctx, m, "is being set up, or failed with a reason", func(r api.Registration) bool {
		return r.State == api.Approved || builds() || r.LastSetupError != "" && surveyedAfter(disconnected)(r)
	}))
	if r.State != api.AwaitingSetup {
		return
	}
	t.Log("failed cleanly:", r.LastSetupError)
	checkNoKeys(t, ctx, s, m)
	approve(t, ctx, s, m, api.SetupRequest{Layout: "mirror", Rebuild: true})
}
