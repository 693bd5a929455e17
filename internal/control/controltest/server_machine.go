package controltest

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"strings"
	"sync/atomic"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/proto/setup"
)

func SampleUUID(n int) string { return fmt.Sprintf("4c4c4544-0000-4000-8000-%012x", n+1) }

func SampleSysinfo(n int) json.RawMessage {
	return json.RawMessage(fmt.Sprintf(`{"UUID":%q,"Serial Number":"D-%d"}`, SampleUUID(n), n))
}

// AddBootImage adds a small image and a policy that boots it.
func (p *Server) AddBootImage() api.Image {
	p.Helper()
	i := api.Image{Name: "linux-1", Kind: api.LinuxImage, Variants: []api.ImageVariant{{Arch: "amd64"}}}
	for _, role := range []string{"kernel", "initrd", "rootfs"} {
		b := []byte("the content of " + role)
		d := image.DigestOf(b)
		p.OK(p.Admin.PutBlob(p.Context(), d, int64(len(b)), bytes.NewReader(b)))
		i.Variants[0].Files = append(i.Variants[0].Files, api.ImageFile{Role: role, Digest: d, Size: int64(len(b))})
	}
	i = MustCall(p, func(ctx context.Context) (api.Image, error) { return p.Admin.AddImage(ctx, i) })
	pol := api.DefaultBootPolicy()
	pol.EnrollmentImage = &api.ImageRef{Name: i.Name}
	pol.Networks = []api.AdminNetwork{{Name: "lab", Prefix: "10.77.0.0/24", Start: "10.77.0.100", End: "10.77.0.103", Gateway: "10.77.0.1", Interface: "br0"}}
	MustCall(p, func(ctx context.Context) (api.BootPolicy, error) { return p.Admin.SetBootPolicy(ctx, pol) })
	return i
}

// A BareMachine is a machine with empty disks, as a booter sees it.
type BareMachine struct {
	ZFS           *api.ZFSImplementation // nil if the machine reports none
	InstallArch   string
	P             *Server
	UUID, MAC     string
	Serial        string
	Session, Addr string
	private       []byte
	Public        string
	Disks         []api.Disk
}

func (p *Server) NewBareMachine(n int) *BareMachine {
	p.Helper()
	m := &BareMachine{P: p, UUID: fmt.Sprintf("4c4c4544-0042-4a10-8054-%012x", n), MAC: fmt.Sprintf("52:54:00:00:00:%02x", n), Serial: fmt.Sprintf("SN-%04d", n)}
	for i := range 2 {
		m.Disks = append(m.Disks, api.Disk{Path: fmt.Sprintf("/dev/vd%c", 'b'+i), Vendor: "ACME", Model: "Disk", Serial: fmt.Sprintf("D%d-%d", n, i),
			Size: 8 << 30, Transport: "virtio"})
	}
	m.Boot()
	return m
}

// Boot simulates a power-on, with a new session and key pair.
func (m *BareMachine) Boot() {
	m.P.Helper()
	private, public, err := setup.GenerateKey()
	m.P.OK(err)
	m.private, m.Public = private, setup.EncodePublicKey(public)
	m.Session = fmt.Sprintf("%032x", Sessions.Add(1))
}

var Sessions atomic.Int64

// ReportSighting reports the machine as a booter would and returns its boot record.
func (m *BareMachine) ReportSighting() api.BootRecord {
	m.P.Helper()
	rs := MustCall(m.P, func(ctx context.Context) ([]api.BootRecord, error) {
		return m.P.Booter.ReportSightings(ctx, "b1", []api.Sighting{{MAC: m.MAC, Arch: 7, Interface: "br0", At: m.P.Clock()}})
	})
	if len(rs) != 1 || rs[0].MAC != m.MAC {
		m.P.Fatalf("sighting %s led to %+v", m.MAC, rs)
	}
	m.Addr = rs[0].Address
	return rs[0]
}

const BootPassword = "planted-bus-password"

func (m *BareMachine) Sysinfo() json.RawMessage {
	b, err := json.Marshal(map[string]any{
		"UUID": m.UUID, "Hostname": "bare", "Manufacturer": "ACME", "Product": "Server 1", "Serial Number": m.Serial, "MiB of Memory": 2048,
		"Boot Parameters":    map[string]string{"muster.bus": "guest:" + BootPassword + ":10.77.0.1:5672", "rabbitmq": "guest:" + BootPassword + ":10.77.0.1:5672", "root_shadow": BootPassword},
		"Network Interfaces": map[string]any{"eth0": map[string]any{"MAC Address": m.MAC, "ip4addr": m.Addr, "Link Status": "up", "NIC Names": []string{"admin"}}},
		"Muster":             map[string]any{"public_key": m.Public, "version": "1", "macs": []string{m.MAC}, "boot_mac": m.MAC, "firmware": "uefi", "zfs": m.ZFS, "install_arch": m.InstallArch},
	})
	m.P.OK(err)
	return b
}

func (m *BareMachine) Announcement() api.Announcement {
	return api.Announcement{ServerUUID: m.UUID, MAC: m.MAC, Session: m.Session, Source: m.Addr, PublicKey: m.Public, Booter: "b1", Sysinfo: m.Sysinfo()}
}

func (m *BareMachine) Announce() (api.Announced, error) {
	return m.P.Enroll.Announce(m.P.Context(), m.Announcement())
}

func (m *BareMachine) Survey() error {
	return m.P.Enroll.Survey(m.P.Context(), m.UUID, api.Survey{Session: m.Session, Disks: m.Disks})
}

// ReadyForApproval announces and surveys the machine and returns its setup plan.
func (m *BareMachine) ReadyForApproval() api.SetupPlan {
	m.P.Helper()
	m.ReportSighting()
	a, err := m.Announce()
	m.P.OK(err)
	if a.State != api.AwaitingSetup || !a.Survey {
		m.P.Fatalf("announced: %+v", a)
	}
	m.P.OK(m.Survey())
	return MustCall(m.P, func(ctx context.Context) (api.SetupPlan, error) {
		return m.P.Admin.PlanSetup(ctx, m.UUID, api.SetupRequest{})
	})
}

// StartSetup brings the machine to the state setting_up.
func (m *BareMachine) StartSetup() api.SetupGrant {
	m.P.Helper()
	plan := m.ReadyForApproval()
	return MustCall(m.P, func(ctx context.Context) (api.SetupGrant, error) {
		return m.P.Admin.ApproveSetup(ctx, m.UUID, api.SetupApproval{Plan: plan.Digest, Confirm: m.Serial})
	})
}

func (m *BareMachine) TakeBundle(epoch int64) (api.TakenBundle, error) {
	return m.P.Booter.TakeBundle(m.P.Context(), m.UUID, api.TakeRequest{Epoch: epoch, Session: m.Session})
}

// OpenBundle takes the bundle and decrypts it as the machine would.
func (m *BareMachine) OpenBundle(epoch int64) setup.Bundle {
	m.P.Helper()
	taken, err := m.TakeBundle(epoch)
	m.P.OK(err)
	if taken.Script != setup.Script {
		m.P.Fatalf("script: %q", taken.Script)
	}
	order, err := setup.ParseOrder(taken.Env)
	m.P.OK(err)
	b, err := setup.Open(m.private, order.Bundle)
	m.P.OK(err)
	m.P.OK(order.Check(b))
	m.P.AddSecrets(b.APIKey, string(b.ProofKey), string(b.Tickets.Console))
	for _, k := range [][]byte{b.ProofKey, b.Tickets.Console, b.Tickets.Metadata, b.Tickets.Move} {
		if len(k) != 32 {
			m.P.Fatalf("a key of %d bytes", len(k))
		}
		m.P.AddSecrets(base64.StdEncoding.EncodeToString(k), base64.RawURLEncoding.EncodeToString(k))
	}
	return b
}

// Complete reports a successful setup. others lists additional NICs that the booter
// saw.
func (m *BareMachine) Complete(b setup.Bundle, others ...string) error {
	return m.P.Booter.SetupComplete(m.P.Context(), m.UUID, api.SetupOutcome{
		Epoch: b.Epoch, Session: m.Session, Proof: setup.Proof(b.ProofKey, m.UUID, b.Epoch), MACs: append(others, m.MAC)})
}

// TokenRequest issues a token and returns a request that redeems it for machine n.
func (p *Server) TokenRequest(n int, hostname string, sysinfo json.RawMessage) api.EnrollRequest {
	p.Helper()
	issued, err := p.Admin.IssueEnrollmentToken(p.Context(), api.IssueEnrollmentTokenRequest{})
	p.OK(err)
	tok, err := enrolltoken.Decode(issued.Token)
	p.OK(err)
	return api.EnrollRequest{TokenID: tok.ID, Secret: base64.RawURLEncoding.EncodeToString(tok.Secret), Nonce: strings.Repeat("ab", 16),
		ServerUUID: SampleUUID(n), Hostname: hostname, Sysinfo: sysinfo}
}

func (p *Server) EnrollByToken(n int, hostname string, sysinfo json.RawMessage) api.EnrollReply {
	p.Helper()
	reply, err := p.Anonymous.Enroll(p.Context(), p.TokenRequest(n, hostname, sysinfo))
	p.OK(err)
	return reply
}

// Incompressible returns n bytes that PostgreSQL cannot shrink to fit an index.
func Incompressible(n int) (s string) {
	for len(s) < n {
		sum := sha256.Sum256([]byte(s))
		s += base64.RawURLEncoding.EncodeToString(sum[:])
	}
	return s[:n]
}

const ClaimUUID = "4c4c4544-0042-4a10-8054-00000000c1a1"

func (p *Server) Register() (api.RegisterReply, error) {
	return p.Anonymous.Register(p.Context(), api.RegisterRequest{ServerUUID: ClaimUUID, Hostname: "box",
		Sysinfo: json.RawMessage(`{"UUID":"` + ClaimUUID + `","Serial Number":"CL-1"}`)})
}

func (p *Server) MustRegister() api.RegisterReply {
	p.Helper()
	r, err := p.Register()
	p.OK(err)
	if r.State != api.Pending || len(r.ClaimCode) != 7 || len(r.PollToken) != 32 || r.ClaimCodeExpires == nil {
		p.Fatalf("registered: %+v", r)
	}
	p.AddSecrets(r.PollToken, r.ClaimCode)
	return r
}

func (p *Server) Poll(token string) api.RegisterStatus {
	p.Helper()
	return MustCall(p, func(ctx context.Context) (api.RegisterStatus, error) {
		return p.Anonymous.RegisterStatus(ctx, token, 0)
	})
}

// Login renews the admin's token after the clock was moved.
func (p *Server) Login() {
	p.Helper()
	tok := MustCall(p, func(ctx context.Context) (api.Token, error) {
		return p.Anonymous.Login(ctx, api.Login{Name: "admin", Password: p.Secrets[0]})
	})
	p.AddSecrets(tok.Token)
	p.Admin = p.Anonymous.WithToken(tok.Token)
}
