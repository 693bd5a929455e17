package control_test

import (
	"cmp"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"database/sql"
	"encoding/hex"
	"encoding/pem"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/control/store"
)

// wantCheck runs the checks and compares one result, as "STATUS: MESSAGE", with a pattern. It
// needs no login, which advancing the clock would end.
func (p *testServer) wantCheck(name, pattern string) {
	p.Helper()
	for _, c := range must(p, p.c.As(api.SystemCaller).Diagnose).Checks {
		if c.Name != name {
			continue
		}
		if got := string(c.Status) + ": " + c.Message; !regexp.MustCompile(pattern).MatchString(got) || (c.Next == "") != (c.Status == api.CheckOK) {
			p.Errorf("%s: got %q with the next step %q, want %q", name, got, c.Next, pattern)
		}
		return
	}
	p.Errorf("there is no check %s", name)
}

// execBehindItsBack runs SQL on the control plane's database.
func (p *testServer) execBehindItsBack(statements string) {
	p.Helper()
	driver, source := "pgx", p.store
	if source == "" {
		driver, source = "sqlite", db.SQLiteURI(filepath.Join(p.dir, "muster.db"))+"?_pragma=busy_timeout(60000)"
	}
	raw, err := sql.Open(driver, source)
	p.ok(err)
	defer raw.Close()
	_, err = raw.Exec(statements)
	p.ok(err)
}

// openStore opens the control plane's database, as an offline command does.
func (p *testServer) openStore() *fleet.Fleet {
	p.Helper()
	text, err := os.ReadFile(filepath.Join(p.dir, "master.key"))
	p.ok(err)
	key, err := hex.DecodeString(strings.TrimSpace(string(text)))
	p.ok(err)
	f, err := fleet.Open(p.Context(), store.Options{URL: cmp.Or(p.store, filepath.Join(p.dir, "muster.db")), MasterKey: key})
	p.ok(err)
	p.Cleanup(func() { f.Close() })
	return f
}

func TestDoctorFindsDamageInTheDatabase(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		for _, c := range must(p, p.newKeyClient(api.ScopeReadOnly).Diagnose).Checks {
			if c.Status != api.CheckOK && c.Name != "backup" && c.Name != "disk-space" {
				p.Errorf("a new control plane: %+v", c)
			}
		}
		// As the last migration, it would make the control plane refuse the request.
		p.execBehindItsBack(`INSERT INTO goose_db_version (id, version_id, is_applied) VALUES (-1, 9999, true)`)
		p.wantCheck("schema", `^failed: a newer musterd .*9999`)
		p.execBehindItsBack(`DELETE FROM goose_db_version WHERE version_id = 100`)
		p.wantCheck("schema", `^failed: .*\[100\]`)

		p.execBehindItsBack(`DELETE FROM audit WHERE seq = (SELECT max(seq) FROM audit)`)
		p.wantCheck("audit-log", `^failed: the newest entry`)
		p.execBehindItsBack(`UPDATE audit SET actor = 'operator:mallory' WHERE seq = 2`)
		p.wantCheck("audit-log", `^failed: entry 2 was modified`)

		if p.store == "" {
			p.execBehindItsBack(`CREATE TRIGGER refuse BEFORE UPDATE ON audit_head BEGIN SELECT raise(ABORT, 'read-only'); END`)
		} else {
			p.execBehindItsBack(`ALTER TABLE audit_head ADD CHECK (seq < 0) NOT VALID`)
		}
		p.wantCheck("database", `^failed: .* does not accept writes`)
		p.execBehindItsBack(`ALTER TABLE booters RENAME TO lost`)
		p.wantCheck("booters", `^failed: could not be checked`)
	})
}

func TestDoctorFindsProblemsOfNetworkBoot(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		inUse := p.addBootImage()
		p.wantCheck("images", `^ok: 1 stored, 1 in use`)
		report := func(change func(*api.BooterStatus)) {
			b := api.BooterStatus{Booter: "b1", Staged: []string{inUse.Digest}, Time: p.clock()}
			change(&b)
			p.ok(p.booter.ReportBooter(p.Context(), b))
		}
		for _, c := range []struct {
			change      func(*api.BooterStatus)
			check, want string
		}{
			{func(b *api.BooterStatus) { b.Staged = []string{} }, "booters", `^warning: booter b1 cannot serve 1 image`},
			{func(b *api.BooterStatus) { b.Errors = []string{"disk full"} }, "booters", `^failed: booter b1 reports 1 error$`},
			{func(b *api.BooterStatus) { b.OtherServers = []api.OtherDHCPServer{{Address: "10.77.0.9", Differs: 1}} }, "booters", `^warning: another DHCP server`},
			{func(b *api.BooterStatus) { b.Stopped = true }, "booters", `^failed: booter b1 is stopped`},
			{func(b *api.BooterStatus) { b.Time = b.Time.Add(-time.Hour) }, "booter-clocks", `^warning: booter b1: its clock is 1 hour behind`},
			{func(b *api.BooterStatus) { b.Time = time.Time{} }, "booter-clocks", `^ok`}, // no reading
			{func(*api.BooterStatus) {}, "booters", `^ok: 1 running`},
		} {
			report(c.change)
			p.wantCheck(c.check, c.want)
		}

		p.ok(os.Remove(filepath.Join(p.dir, "blobs", strings.TrimPrefix(inUse.Variants[0].Files[0].Digest, "sha256:"))))
		p.wantCheck("images", `^failed: image linux-1 is in use and lacks 1 file`)
		_, err := p.admin.SetBootPolicy(p.Context(), api.DefaultBootPolicy())
		p.ok(err)
		p.wantCheck("images", `^warning: the unused image linux-1 lacks 1 file`)

		p.advance(time.Minute)
		p.wantCheck("booters", `^failed: booter b1 is silent`)
	})
}

func TestDoctorFindsWhatHasAged(t *testing.T) {
	const day = 24 * time.Hour
	forEachEngine(t, func(p *testServer) {
		h := p.newAgent(1)
		_, err := h.c.LinkNext(p.Context(), api.LinkPoll{Version: "1", Capability: api.Capability, BootID: "b", Busy: true, Time: p.clock().Add(time.Hour)})
		p.ok(err)
		p.wantCheck("node-clocks", `^warning: node .*: its clock is 1 hour ahead`)
		p.wantCheck("booter-clocks", `^ok`)

		p.wantCheck("backup", `^warning: no backup`)
		p.ok(p.openStore().RecordBackup(p.Context(), p.clock(), api.SystemCaller, 1, 1))
		p.advance(day)
		p.wantCheck("backup", `^ok: .* 24 hours old`)
		p.advance(19 * day)
		p.wantCheck("backup", `^warning: .* 20 days old`)
		p.ok(p.openStore().RecordRestoredBackup(p.Context(), p.clock(), api.SystemCaller, 1, 1, p.clock().Add(-3*day)))
		p.wantCheck("backup", `^warning: .* 3 days old`) // a restore does not make it younger
		p.wantCheck("node-certificates", `^ok`)
		p.advance(5 * day)
		p.wantCheck("node-certificates", `^warning: that of node `+h.node+` expires in 5 days`)

		p.wantCheck("certificates", `^ok`)
		p.advance(330 * day)
		p.ok(p.c.Keys.RefreshKeys(p.Context())) // renews the server certificate
		p.wantCheck("certificates", `^ok: .*server 365 days`)
		block, _ := pem.Decode(p.c.CA())
		ca, err := x509.ParseCertificate(block.Bytes)
		p.ok(err)
		p.advance(ca.NotAfter.Sub(p.clock()) - 90*day)
		p.wantCheck("certificates", `the CA certificate expires in 90 days`)
		p.advance(100 * day)
		p.wantCheck("certificates", `^failed: the CA certificate expired`)
	})
}

func TestDoctorFindsAClockThatWasSet(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	p.restartWithSystemClock(0).Store(int64(2 * time.Hour))
	p.wantCheck("server-clocks", `^warning: .* 2 hours ahead of`)
}

func TestDoctorFindsProblemsOfOtherReplicas(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	other := api.Replica{ID: "other", Host: "cp2", URL: "https://127.0.0.1:1", Status: api.ReplicaRunning, Version: "0.1", LastSeen: time.Now().Add(time.Hour), ClockOffsetMillis: -90_000}
	p.ok(p.openStore().SaveReplica(p.Context(), other))
	p.wantCheck("server-clocks", `^warning: .*cp2 is 1m30s behind the database server's`)
	p.wantCheck("replicas", `^warning: the replica on cp2 runs 0.1.* its own directory`)
	other.LastSeen = time.Now().Add(-time.Hour)
	p.ok(p.openStore().SaveReplica(p.Context(), other))
	p.wantCheck("replicas", `^warning: the replica on cp2 has not reported`)
}

func TestDoctorFindsRecoveryMode(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		_, err := p.openStore().Recovery.EnterRecovery(p.Context(), p.clock(), api.SystemCaller, recovery.Evidence{Cause: "the database was restored"})
		p.ok(err)
		p.wantCheck("recovery", `^failed: in recovery mode`)
		must(p, p.admin.Diagnose) // the API serves it in that mode
	})
}

func TestDoctorFindsAnExpiringSiteCertificate(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	p.ok(p.c.Close())
	public, private, err := ed25519.GenerateKey(rand.Reader)
	p.ok(err)
	template := &x509.Certificate{DNSNames: []string{"muster.example.net"}, NotAfter: p.clock().Add(72 * time.Hour)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	p.ok(err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	p.ok(err)
	file := filepath.Join(t.TempDir(), "site.pem")
	p.ok(os.WriteFile(file, append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...), 0o600))
	p.c, err = control.Open(t.Context(), control.Config{Dir: p.dir, Now: p.clock, Site: control.SiteConfig{CertFile: file, KeyFile: file}})
	p.ok(err)
	defer p.c.Close()
	p.wantCheck("certificates", `^warning: the site certificate expires in 3 days$`)
}
