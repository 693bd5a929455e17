package cli_test

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/checkpoint"
)

// noon is the fixed current time of the tests.
var noon = time.Date(2026, 11, 30, 12, 0, 0, 0, time.UTC)

const (
	uuidWeb1    = "4c4c4544-0043-5810-8032-b8c04f503533" // approved
	uuidBare    = "4c4c4544-0044-5a10-8036-c7c04f4a5933" // awaiting setup
	uuidPending = "9f1f7a30-62a1-4f4e-9a55-8d2f6a0c1b77" // pending, with a claim code
	goodPass    = "correct horse"
	goodKey     = "musop_AAAAAAAAAAAA_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"
)

// fakeFleet is an in-memory fleet that applies changes and rejects invalid ones like
// the control plane. Create one with newFakeFleet.
type fakeFleet struct {
	//lint:ignore U1000 It supplies any method that is added to the interface later.
	cmdutil.Fleet // nil; embedded so that a new API method needs no stub

	regs         map[string]*api.Registration
	codes        map[string]string // claim code to UUID
	recs         map[string]*api.BootRecord
	policy       api.BootPolicy
	images       []api.Image
	blobs        map[string][]byte
	keys         []api.APIKey
	operators    []api.Operator
	audit        []api.AuditEntry
	recovery     api.Recovery
	booters      []api.BooterStatus
	nodes        []api.Node
	declarations map[string]api.NodeDeclaration
	secrets      []api.Secret
	providers    []api.Provider
	grants       []api.Grant
	claims       []api.Claim
	traces       map[string]api.BootTrace // boot traces, by MAC address

	followed int // number of ExplainBoot calls
	windows  map[api.WindowKind]api.Window
	tokens   []api.EnrollmentToken
	// newcomer is the case of the conflicting machine, or empty if there is none.
	newcomer string
	shared   []api.SharedIdentity

	plan fakePlanning

	diskLabels  map[string]string // labels of the node's disk
	minimums    []api.FirmwareMinimum
	expected    []api.ExpectedMachine
	machineNote string // note on the known machine
	spare       bool   // the node has an empty, unadopted disk
	foreign     bool   // the node runs a workload that muster does not manage
	// down simulates a database outage.
	down bool
	// brokenAt is the sequence number of a tampered audit entry.
	brokenAt int64
	// idle is called when a long poll would block.
	idle func()
	// The next three fields control approved setups. outcome is the failure reason, or
	// empty for success.
	slow    bool // setups never finish
	watched bool // setups finish only after their log has been read
	outcome string
	// leaving holds the disconnect reason to return from each successive poll.
	leaving []string
}

func newFakeFleet() *fakeFleet {
	seen := noon.Add(-42 * time.Second)
	m := &fakeFleet{
		plan: fakePlanning{target: api.BlueprintTarget{Planning: true}, last: &api.PlanRun{At: seen, Seed: "7", Report: api.PlanReport{Waits: []api.PlanLine{{Text: "agents may still reconnect"}}}},
			hooks: []api.HookCall{{ID: "p1.1", Placement: "p1", Name: "db-7", Node: "n1", Module: "db", Receiver: "https://example.net", State: api.HookWaiting, Attempts: 3, CreatedAt: seen, RetryAt: &noon, Error: "example.net returned 503"},
				{ID: "p2.1", Placement: "p2", Node: "n1", Module: "db", Receiver: "https://example.net", State: api.HookDone, Attempts: 1, CreatedAt: seen, DoneAt: &seen}}},
		declarations: map[string]api.NodeDeclaration{},
		regs:         map[string]*api.Registration{}, codes: map[string]string{"K7P2QX": uuidPending},
		recs: map[string]*api.BootRecord{}, blobs: map[string][]byte{}, policy: api.DefaultBootPolicy(),
		operators: []api.Operator{{Name: "admin", Role: api.Admin, CreatedAt: noon.Add(-240 * time.Hour), LastLogin: &seen}},
		booters:   []api.BooterStatus{{Booter: "rack1", Seq: 7, Staged: []string{"sha256:1"}, LastSeen: &seen, Errors: []string{"disk 91 % full"}}},
		nodes: []api.Node{{ID: "019add0c-7b00-7000-8000-000000000001", ServerUUID: uuidWeb1, Hostname: "web1", Serial: "8CX2P53", Policy: api.PolicyInService, State: api.NodeInService, LastSeen: &seen,
			Link: &api.NodeLink{LastLinked: noon.Add(-2 * time.Hour), CurrentGeneration: 1, Version: "1.0"}}},
	}
	m.regs[uuidWeb1] = &api.Registration{ServerUUID: uuidWeb1, State: api.Approved, Hostname: "web1", Manufacturer: "Dell Inc.", Product: "PowerEdge R640",
		Serial: "8CX2P53", MACs: []string{"52:54:00:77:00:01"}, EnrollmentMethod: api.EnrollByNetboot, LastSeen: seen, NodeID: m.nodes[0].ID, BoundKeyID: "Zk3vQ0aX91_b"}
	m.regs[uuidBare] = &api.Registration{ServerUUID: uuidBare, State: api.AwaitingSetup, Manufacturer: "Dell Inc.", Product: "PowerEdge R640",
		Serial: "8DZ6J93", MACs: []string{"52:54:00:77:00:02", "52:54:00:77:00:03"}, EnrollmentMethod: api.EnrollByNetboot, LastSeen: seen, SurveyedAt: &seen, Disks: bareDisks()}
	m.regs[uuidPending] = &api.Registration{ServerUUID: uuidPending, State: api.Pending, Hostname: "laptop", Product: "ThinkPad", EnrollmentMethod: api.EnrollByClaimCode, LastSeen: seen}
	for i, uuid := range []string{uuidWeb1, "", ""} {
		mac := fmt.Sprintf("52:54:00:77:00:%02x", i+1)
		m.recs[mac] = &api.BootRecord{MAC: mac, State: api.Enrolling, Mode: api.NormalMode, ServerUUID: uuid, Network: "rack1",
			Address: fmt.Sprintf("10.77.0.%d", 101+i), Networking: &api.Networking{Address: fmt.Sprintf("10.77.0.%d/24", 101+i), Gateway: "10.77.0.1"}, LastSeen: &seen}
	}
	m.recs["52:54:00:77:00:01"].State = api.Enrolled
	return m
}

func bareDisks() []api.Disk {
	return []api.Disk{
		{Path: "/dev/sda", Vendor: "ATA", Model: "SSDSC2KG480G8R", Serial: "PHYG0123", WWN: "0x55cd2e41501d1d8b", Size: 480103981056, Transport: "ATA", SSD: true},
		{Path: "/dev/sdb", Vendor: "ATA", Model: "SSDSC2KG480G8R", Serial: "PHYG0124", WWN: "0x55cd2e41501d1d8c", Size: 480103981056, Transport: "ATA", SSD: true,
			Contents: []api.Content{{Kind: "ext4", Name: "old-root"}}},
	}
}

func (m *fakeFleet) appendAudit(action, subject string) {
	e := api.AuditEntry{Seq: int64(len(m.audit) + 1), At: noon, Actor: "operator:admin", Action: action, Subject: subject, Detail: json.RawMessage(`{"source":"192.0.2.1"}`)}
	if n := len(m.audit); n > 0 {
		e.PrevHash = m.audit[n-1].Hash
	}
	e.Hash = audit.Hash(e)
	m.audit = append(m.audit, e)
}

func (m *fakeFleet) checkAvailable() error {
	if m.down {
		return api.Problemf(api.CodeUnavailable, "the control plane's database is unavailable")
	}
	return nil
}

func (m *fakeFleet) findRegistration(uuid string) (*api.Registration, error) {
	if r := m.regs[uuid]; r != nil {
		return r, m.checkAvailable()
	}
	return nil, api.Problemf(api.CodeNotFound, "machine %s is not registered", uuid)
}

func conflictError(state, allowed, format string, args ...any) error {
	p := api.Problemf(api.CodeConflict, format, args...)
	p.State, p.Allowed = state, strings.Fields(allowed)
	return p
}

func (m *fakeFleet) Login(_ context.Context, l api.Login) (api.Token, error) {
	if l.Name != "admin" || l.Password != goodPass {
		return api.Token{}, api.Problemf(api.CodeUnauthenticated, "name or password is wrong")
	}
	return api.Token{Token: goodKey, Operator: l.Name, Role: api.Admin, ExpiresAt: noon.Add(12 * time.Hour)}, nil
}

func (m *fakeFleet) Operators(context.Context) ([]api.Operator, error) {
	return m.operators, m.checkAvailable()
}

func (m *fakeFleet) CreateOperator(_ context.Context, n api.CreateOperatorRequest) (api.Operator, error) {
	if len(n.Password) < 12 {
		return api.Operator{}, api.Invalid("password", "at least 12 characters")
	}
	o := api.Operator{Name: n.Name, Role: n.Role, CreatedAt: noon}
	m.operators = append(m.operators, o)
	m.appendAudit("create_operator", "operator/"+n.Name)
	return o, nil
}

func (m *fakeFleet) Registrations(_ context.Context, f api.RegistrationFilter) (api.Page[api.Registration], error) {
	if f.State != "" && !slices.Contains(api.RegistrationStates, f.State) {
		return api.Page[api.Registration]{}, api.Invalid("state", "%q is not one of %s", f.State, strings.Join(api.Strings(api.RegistrationStates), ", "))
	}
	var out []api.Registration
	for _, uuid := range slices.Sorted(maps.Keys(m.regs)) {
		r := m.regs[uuid]
		if f.State == "" || r.State == f.State {
			out = append(out, *r)
		}
	}
	return pageOf(out, f.Paging), m.checkAvailable()
}

func (m *fakeFleet) Registration(_ context.Context, uuid string) (api.Registration, error) {
	r, err := m.findRegistration(uuid)
	if err != nil {
		return api.Registration{}, err
	}
	if len(m.leaving) > 0 {
		r.DisconnectReason, m.leaving = m.leaving[0], m.leaving[1:]
		if len(m.leaving) == 0 { // The machine reconnected and was approved.
			r.State, r.SetupEpoch, m.watched = api.SettingUp, 1, true
		}
	}
	if r.State == api.SettingUp && !m.slow && !m.watched { // Finish the setup with the configured outcome.
		if r.State = api.Approved; m.outcome != "" {
			r.State, r.LastSetupError = api.AwaitingSetup, m.outcome
		}
	}
	return *r, nil
}

func (m *fakeFleet) ApproveCode(_ context.Context, code string) (api.Registration, error) {
	uuid, ok := m.codes[code]
	if !ok {
		return api.Registration{}, api.Problemf(api.CodeNotFound, "no machine shows this code, or it has expired")
	}
	delete(m.codes, code)
	m.regs[uuid].State = api.Approved
	m.appendAudit("approve", "registration/"+uuid)
	return *m.regs[uuid], nil
}

func (m *fakeFleet) IssueTicket(_ context.Context, uuid string, q api.TicketRequest) (api.Ticket, error) {
	if _, err := m.findRegistration(uuid); err != nil {
		return api.Ticket{}, err
	}
	m.appendAudit("issue_ticket", "registration/"+uuid)
	return api.Ticket{ServerUUID: uuid, Kind: q.Kind, Ticket: "header.claims.signature", ExpiresAt: noon.Add(time.Duration(q.Seconds) * time.Second)}, nil
}

func (m *fakeFleet) PlanSetup(_ context.Context, uuid string, q api.SetupRequest) (api.SetupPlan, error) {
	r, err := m.findRegistration(uuid)
	if err != nil {
		return api.SetupPlan{}, err
	}
	if r.State != api.AwaitingSetup {
		return api.SetupPlan{}, conflictError(string(r.State), "disable", "machine %s is not awaiting setup", uuid)
	}
	p := api.SetupPlan{ServerUUID: uuid, Serial: r.Serial, Pool: api.ZFS, Layout: "mirror", Capacity: r.Disks[0].Size, Compression: "on", Hostname: q.Hostname,
		Image: &api.ImageRef{Name: "debian-12-3"}, Digest: "sha256:plan"}
	var use []api.Disk
	for _, d := range r.Disks {
		if slices.Contains(q.Exclude, d.Path) {
			p.Unused = append(p.Unused, api.UnusedDisk{Disk: d, Reason: "excluded by the request"})
			continue
		}
		use = append(use, d)
		if len(d.Contents) > 0 {
			p.Warnings = append(p.Warnings, d.Path+" holds "+d.Contents[0].Kind+" "+d.Contents[0].Name+", which is lost")
		}
	}
	p.VDevs = []api.VDev{{Type: "mirror", Disks: use}}
	if len(use) == 1 {
		p.Layout, p.VDevs[0].Type = "single", ""
	}
	return p, nil
}

func (m *fakeFleet) ApproveSetup(ctx context.Context, uuid string, a api.SetupApproval) (api.SetupGrant, error) {
	p, err := m.PlanSetup(ctx, uuid, a.SetupRequest)
	if err != nil {
		return api.SetupGrant{}, err
	}
	if api.IsDryRun(ctx) {
		return api.SetupGrant{}, api.ErrDryRun
	}
	if a.Plan != p.Digest {
		return api.SetupGrant{}, conflictError("awaiting_setup", "approve_setup", "the disks have changed since the plan")
	}
	if a.Confirm != p.Serial {
		return api.SetupGrant{}, api.Invalid("confirm", "this is not the machine's serial number")
	}
	r := m.regs[uuid]
	r.State, r.SetupEpoch, r.Hostname, r.OperationID = api.SettingUp, r.SetupEpoch+1, a.Hostname, "op-1"
	m.appendAudit("approve_setup", "registration/"+uuid)
	return api.SetupGrant{Registration: *r, OperationID: "op-1", Epoch: r.SetupEpoch, Deadline: noon.Add(api.SetupDeadline)}, nil
}

func (m *fakeFleet) TransitionRegistration(ctx context.Context, uuid string, e api.Event) (api.Registration, error) {
	if api.IsDryRun(ctx) {
		return api.Registration{}, api.ErrDryRun
	}
	r, err := m.findRegistration(uuid)
	if err != nil {
		return api.Registration{}, err
	}
	switch {
	case e == lifecycle.Disable && r.State != api.SettingUp:
		r.State = api.Disabled
	case e == lifecycle.FactoryReset && m.foreign:
		return api.Registration{}, conflictError(string(r.State), "disable", "cannot factory-reset machine %s: it runs workloads that muster does not manage", uuid)
	case e == lifecycle.FactoryReset && (r.State == api.Approved || r.State == api.Disabled):
		r.State = api.AwaitingSetup
	case e == lifecycle.Readmit && r.Tombstone != nil:
		r.Tombstone = nil
	case e == lifecycle.CancelSetup && r.State == api.SettingUp:
		r.State, r.LastSetupError = api.AwaitingSetup, "the setup was canceled by an operator"
	default:
		return api.Registration{}, conflictError(string(r.State), "", "machine %s is not in a state for %s", uuid, e)
	}
	m.appendAudit(string(e), "registration/"+uuid)
	return *r, nil
}

func (m *fakeFleet) DeleteRegistration(ctx context.Context, uuid string) error {
	if api.IsDryRun(ctx) {
		return api.ErrDryRun
	}
	if r := m.regs[uuid]; r != nil && (r.State == api.Approved || r.State == api.SettingUp) {
		return conflictError(string(r.State), "disable", "machine %s is a live member of the fleet and cannot be deleted", uuid)
	}
	for i := range m.nodes {
		if n := &m.nodes[i]; n.ServerUUID == uuid {
			n.Policy, n.State, n.Serial, n.Held = api.PolicyExpunged, api.NodeDecommissioned, "", ""
		}
	}
	delete(m.regs, uuid)
	m.appendAudit("delete", "registration/"+uuid)
	return m.checkAvailable()
}

func (m *fakeFleet) Nodes(_ context.Context, f api.NodeFilter) (api.Page[api.Node], error) {
	want, _ := api.ParseSelector(f.Selector)
	return pageOf(slices.DeleteFunc(slices.Clone(m.nodes), func(n api.Node) bool {
		r := cmdutil.OrZero(m.regs[n.ServerUUID])
		is := map[string]string{"policy": string(n.Policy), "state": string(n.State), "host": n.Hostname, "model": r.Product, "registration": string(r.State)}
		maps.Copy(is, n.Labels)
		return !want.Matches(api.Attributes{Labels: is}) || f.State != "" && n.State != f.State || f.Live && n.State == api.NodeDecommissioned
	}), f.Paging), m.checkAvailable()
}

func (m *fakeFleet) Images(context.Context, api.ImageFilter) (api.Page[api.Image], error) {
	return api.Page[api.Image]{Items: m.images}, m.checkAvailable()
}

func (m *fakeFleet) Image(_ context.Context, ref string) (api.Image, error) {
	for _, i := range m.images {
		if i.Name == ref || i.Digest == ref {
			return i, nil
		}
	}
	return api.Image{}, api.Problemf(api.CodeNotFound, "there is no image %s", ref)
}

func (m *fakeFleet) HasBlob(_ context.Context, d string) (bool, error) { return m.blobs[d] != nil, nil }

func (m *fakeFleet) PutBlob(_ context.Context, digest string, size int64, r io.Reader) error {
	b, err := io.ReadAll(r)
	if sum := sha256.Sum256(b); digest != "sha256:"+hex.EncodeToString(sum[:]) || int64(len(b)) != size {
		return api.Invalid("digest", "the content has another digest")
	}
	m.blobs[digest] = b
	return err
}

func (m *fakeFleet) AddImage(_ context.Context, i api.Image) (api.Image, error) {
	i.AddedAt = &noon
	m.images = append(m.images, i)
	m.appendAudit("add", "image/"+i.Name)
	return i, nil
}

func (m *fakeFleet) RemoveImage(ctx context.Context, name string) error {
	if _, err := m.Image(ctx, name); err != nil {
		return err
	}
	m.images = slices.DeleteFunc(m.images, func(i api.Image) bool { return i.Name == name })
	return nil
}

func (m *fakeFleet) Keys(context.Context, api.KeyFilter) (api.Page[api.APIKey], error) {
	return api.Page[api.APIKey]{Items: m.keys}, m.checkAvailable()
}

func (m *fakeFleet) CreateKey(_ context.Context, n api.CreateKeyRequest) (api.CreatedKey, error) {
	if n.Scope == api.ScopeAgent {
		return api.CreatedKey{}, api.Invalid("scope", "agent keys are created only by approvals")
	}
	k := api.APIKey{ID: fmt.Sprintf("key%09d", len(m.keys)+1), Scope: n.Scope, Comment: n.Comment, CreatedAt: noon, CreatedBy: "operator:admin"}
	if n.ExpiresIn > 0 {
		t := noon.Add(time.Duration(n.ExpiresIn) * time.Second)
		k.ExpiresAt = &t
	}
	m.keys = append(m.keys, k)
	m.appendAudit("create_key", "key/"+k.ID)
	return api.CreatedKey{APIKey: k, Secret: "mus_" + k.ID + "_" + strings.Repeat("s", 43)}, nil
}

func (m *fakeFleet) RevokeKey(_ context.Context, id string) error {
	n := len(m.keys)
	if m.keys = slices.DeleteFunc(m.keys, func(k api.APIKey) bool { return k.ID == id }); len(m.keys) == n {
		return api.Problemf(api.CodeNotFound, "there is no key %s", id)
	}
	m.appendAudit("revoke_key", "key/"+id)
	return nil
}

func (m *fakeFleet) Audit(ctx context.Context, f api.AuditFilter) (api.Page[api.AuditEntry], error) {
	var out []api.AuditEntry
	after, _ := strconv.ParseInt(f.After, 10, 64)
	for _, e := range m.audit {
		if e.Seq > after && (f.Subject == "" || e.Subject == f.Subject) {
			out = append(out, e)
		}
	}
	if f.NewestFirst {
		slices.Reverse(out)
	}
	if len(out) > f.Limit {
		return api.Page[api.AuditEntry]{Items: out[:f.Limit], Next: fmt.Sprint(out[f.Limit-1].Seq)}, m.checkAvailable()
	}
	if len(out) == 0 && f.Wait > 0 {
		m.idle()
		<-ctx.Done()
		return api.Page[api.AuditEntry]{}, ctx.Err()
	}
	return api.Page[api.AuditEntry]{Items: out}, m.checkAvailable()
}

func (m *fakeFleet) AuditCheckpoint(context.Context) (api.AuditCheckpoint, error) {
	signer, err := checkpoint.NewSigner(make([]byte, checkpoint.SeedSize))
	if err != nil {
		return api.AuditCheckpoint{}, err
	}
	c := checkpoint.Checkpoint{At: noon}
	for _, e := range m.audit {
		c.Seq, c.Hash = e.Seq, e.Hash
	}
	signed, err := signer.Sign(c)
	return api.AuditCheckpoint{Checkpoint: signed, PublicKey: signer.PublicKey()}, err
}

func (m *fakeFleet) VerifyAudit(context.Context) (api.AuditVerdict, error) {
	n := int64(len(m.audit))
	if m.brokenAt > 0 {
		return api.AuditVerdict{VerifiedTo: m.brokenAt - 1, BrokenAt: m.brokenAt, Reason: "its hash does not match its content"}, nil
	}
	v := api.AuditVerdict{OK: true, VerifiedTo: n}
	if n > 0 {
		v.Head = m.audit[n-1].Hash
	}
	return v, nil
}

func (m *fakeFleet) Booters(context.Context) ([]api.BooterStatus, error) {
	return m.booters, m.checkAvailable()
}

func (m *fakeFleet) Replicas(context.Context) ([]api.Replica, error) {
	return []api.Replica{
		{ID: "3f2a9c01b7de", Host: "cp1", URL: "https://cp1:8443", Status: api.ReplicaRunning, Answering: true, Version: "1.2.0", StartedAt: noon.Add(-time.Hour), LastSeen: noon},
		{ID: "91c07e5d22aa", Host: "cp2", URL: "https://cp2:8443", Status: api.ReplicaSilent, Version: "1.2.0", StartedAt: noon.Add(-time.Hour), LastSeen: noon.Add(-time.Minute), ClockOffsetMillis: -1500},
	}, m.checkAvailable()
}

func (m *fakeFleet) RemoveBooter(_ context.Context, name string) error {
	i := slices.IndexFunc(m.booters, func(b api.BooterStatus) bool { return b.Booter == name })
	switch {
	case i < 0:
		return api.Problemf(api.CodeNotFound, "there is no booter %s", name)
	case !m.booters[i].Stopped:
		return conflictError("reporting", "", "booter %s is still reporting: last seen 2s ago", name)
	}
	m.booters = slices.Delete(m.booters, i, i+1)
	m.appendAudit("remove_booter", "booter/"+name)
	return nil
}

func (m *fakeFleet) Version(context.Context) (api.Version, error) {
	return api.Version{Version: "1.2.3", Capability: api.Capability, URL: "https://muster.test:8443"}, m.checkAvailable()
}

// pageOf returns one page of all. Its cursors are offsets.
func pageOf[T any](all []T, p api.Paging) api.Page[T] {
	start, _ := strconv.Atoi(p.After)
	if end := start + p.Limit; p.Limit > 0 && end < len(all) {
		return api.Page[T]{Items: all[start:end], Next: strconv.Itoa(end)}
	}
	return api.Page[T]{Items: all[start:]}
}

// MachinePower reports that no machine has a BMC. Tests of power use simulated machines.
func (f *fakeFleet) MachinePower(_ context.Context, id string) (api.MachinePower, error) {
	return api.MachinePower{ID: id, State: api.PowerUnknown}, nil
}

func (m *fakeFleet) SetSecret(_ context.Context, name string, v api.SecretValue) (api.Secret, error) {
	m.secrets = []api.Secret{{Name: name, Version: 1, SetAt: noon, SetBy: "operator:admin", Nodes: []string{"n1"}, Modules: []string{"mail"}}}
	return m.secrets[0], v.Validate(name)
}

func (m *fakeFleet) Secrets(context.Context, api.SecretFilter) (api.Page[api.Secret], error) {
	return api.Page[api.Secret]{Items: m.secrets}, nil
}

func (m *fakeFleet) RemoveSecret(_ context.Context, name string) error {
	m.secrets = nil
	return nil
}
