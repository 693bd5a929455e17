package control_test

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/enrolltoken"
)

// wantWarnings checks that the machine's page has warnings about exactly these fields.
func (p *testServer) wantWarnings(uuid string, fields ...string) {
	p.Helper()
	d, err := p.admin.MachineView(p.Context(), uuid)
	p.ok(err)
	var got []string
	for _, w := range d.RegistrationRecord.Warnings {
		got = append(got, w.Field)
	}
	slices.Sort(got)
	if slices.Sort(fields); !slices.Equal(slices.Compact(got), fields) {
		p.Errorf("warnings: %q, want the fields %q", d.RegistrationRecord.Warnings, fields)
	}
}

// sendRaw sends a body that the client cannot encode, with a key or else a certificate.
func (p *testServer) sendRaw(method, path, key string, pair tls.Certificate, body string) {
	p.Helper()
	conf := &tls.Config{RootCAs: x509.NewCertPool()}
	conf.RootCAs.AppendCertsFromPEM(p.c.CA())
	req, err := http.NewRequestWithContext(p.Context(), method, p.c.URL()+path, strings.NewReader(body))
	p.ok(err)
	req.Header.Set("Content-Type", "application/json")
	if key != "" {
		req.Header.Set("Authorization", "Bearer "+key)
	} else {
		conf.Certificates = []tls.Certificate{pair}
	}
	resp, err := (&http.Transport{TLSClientConfig: conf, DisableKeepAlives: true}).RoundTrip(req)
	p.ok(err)
	defer resp.Body.Close()
	if text, _ := io.ReadAll(resp.Body); resp.StatusCode >= 300 {
		p.Fatalf("%s %s: %s", method, path, text)
	}
}

// tokenRequest issues a token and returns a request that redeems it for machine n.
func (p *testServer) tokenRequest(n int, hostname string, sysinfo json.RawMessage) api.EnrollRequest {
	p.Helper()
	issued, err := p.admin.IssueEnrollmentToken(p.Context(), api.IssueEnrollmentTokenRequest{})
	p.ok(err)
	tok, err := enrolltoken.Decode(issued.Token)
	p.ok(err)
	return api.EnrollRequest{TokenID: tok.ID, Secret: base64.RawURLEncoding.EncodeToString(tok.Secret), Nonce: strings.Repeat("ab", 16),
		ServerUUID: testUUID(n), Hostname: hostname, Sysinfo: sysinfo}
}

func (p *testServer) enrollByToken(n int, hostname string, sysinfo json.RawMessage) api.EnrollReply {
	p.Helper()
	reply, err := p.anonymous.Enroll(p.Context(), p.tokenRequest(n, hostname, sysinfo))
	p.ok(err)
	return reply
}

// incompressible returns n bytes that PostgreSQL cannot shrink to fit an index.
func incompressible(n int) (s string) {
	for len(s) < n {
		sum := sha256.Sum256([]byte(s))
		s += base64.RawURLEncoding.EncodeToString(sum[:])
	}
	return s[:n]
}

func TestBadInventoryValuesAreWarnings(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		odd := func(uuid string) json.RawMessage {
			return fmt.Appendf(nil, `{"UUID":%q,"Serial Number":"S%s\u0000","Product":"a%sb","k\u0000":1,"MiB of Memory":1e400,"CPU Total Cores":[],
"Manufacturer":"A","Manufacturer":"B","Disks":{"d0":{"Size in GB":-1}},"Network Interfaces":{"ib0":{"MAC Address":"zz"}}}`, uuid, uuid[24:], "\xff")
		}
		fields := []string{"sysinfo.Serial Number", "sysinfo.Product", "sysinfo.k\ufffd", "sysinfo.MiB of Memory", "sysinfo.CPU Total Cores",
			"sysinfo.Manufacturer", "sysinfo.Disks.d0.Size in GB", "sysinfo.Network Interfaces.ib0.MAC Address"}

		_, err := p.anonymous.Register(ctx, api.RegisterRequest{ServerUUID: testUUID(1), Hostname: "$(reboot)", AdminIP: "none", Sysinfo: odd(testUUID(1))})
		p.ok(err)
		p.wantWarnings(testUUID(1), append([]string{"hostname", "admin_ip"}, fields...)...)
		r := p.registration(testUUID(1))
		if err := json.Unmarshal(r.Sysinfo, new(any)); err != nil || r.Serial != "S"+testUUID(1)[24:] || r.Manufacturer != "B" || r.Hostname != "" {
			p.Errorf("stored %+v: %v", r, err)
		}

		p.enrollByToken(2, "web2.example.org", odd(testUUID(2)))
		p.wantWarnings(testUUID(2), fields...)

		m := p.newBareMachine(0x30)
		m.serial = "S" + m.uuid[24:]
		m.reportSighting()
		a := m.announcement()
		a.Sysinfo = odd(m.uuid)
		_, err = p.enroll.Announce(ctx, a)
		p.ok(err)
		p.wantWarnings(m.uuid, fields...)
		_, err = m.announce()
		p.ok(err)
		p.wantWarnings(m.uuid)

		long := incompressible(1000)
		disks := `"disks":[{"path":"/dev/sda","size":"big","serial":"a\u0000b"},{"size":1},{"path":"/dev/sdc","size":-1,"vendor":"` + long + `","model":"` +
			strings.ToUpper(long[500:]+long[:500]) + `","serial":"` + incompressible(5000)[1000:] + `"},{"path":"/dev/sdd","serial":"D","contents":7}]`
		diskFields := []string{"disks[0].size", "disks[0].serial", "disks[1].path", "disks[2].size", "disks[2].vendor", "disks[2].model", "disks[2].serial", "disks[3]", "disks[3].contents"}
		p.sendRaw("POST", "/v1/booter/registrations/"+m.uuid+"/survey", p.enrollKey, tls.Certificate{}, `{"session":"`+m.session+`",`+disks+`}`)
		p.wantWarnings(m.uuid, diskFields...)
		if got := p.registration(m.uuid).Disks; len(got) != 3 || got[2].Identity() != "" {
			p.Errorf("want three disks, the last without an identity because its contents are unknown: %+v", got)
		}

		h := p.newAgent(0x40)
		p.sendRaw("POST", "/v1/agent/refresh", h.key, tls.Certificate{}, fmt.Sprintf(`{"setup_epoch":1,"sysinfo":%s,%s}`, odd(h.uuid), disks))
		p.wantWarnings(h.uuid, slices.Concat([]string{"serial"}, fields, diskFields)...)
		view, err := p.admin.MachineView(ctx, h.uuid)
		p.ok(err)
		p.ok(errorOf(p.admin.TransitionMachine(ctx, view.MachineID, lifecycle.Forget)))
		_, err = p.anonymous.WithToken(h.key).Refresh(ctx, api.RefreshRequest{Epoch: 1, Sysinfo: fmt.Appendf(nil, `{"UUID":%q}`, h.uuid)})
		p.ok(err)
		p.sendRaw("PUT", "/v1/link/hardware", "", h.pair, "{\"vendor\":\"\xff\x01\","+`"memory_mib":1e400,"nics":[{"mac":"zz"}],"serial":"a","serial":"b",`+disks+`}`)
		p.wantWarnings(h.uuid, append([]string{"vendor", "memory_mib", "nics[0].mac", "serial"}, diskFields...)...)
		p.ok(h.c.LinkHardware(ctx, api.Hardware{Vendor: "ACME"}))
		p.wantWarnings(h.uuid)
	})
}

func TestSharedMACIsNotEvidence(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		withNIC := func(n int, name, mac string) json.RawMessage {
			return fmt.Appendf(nil, `{"UUID":%q,"Serial Number":"D-%d","Network Interfaces":{"eno1":{"MAC Address":"52:54:00:00:00:%02x"},%q:{"MAC Address":%q}}}`, testUUID(n), n, n, name, mac)
		}
		for n := 1; n <= 2; n++ {
			p.enrollByToken(n, "", withNIC(n, "usb0", "be:3a:f2:b6:05:9f"))
			p.enrollByToken(n+2, "", withNIC(n+2, "virbr0", "52:54:00:aa:bb:cc"))
		}
		const unknown = "3c:ec:ef:00:00:99"
		p.enrollByToken(5, "", withNIC(5, "usb0", unknown))
		q := p.tokenRequest(6, "", withNIC(6, "usb0", unknown))
		_, err := p.anonymous.Enroll(p.Context(), q)
		if problem := p.wantProblem(err, api.CodeConflict); !strings.Contains(problem.Detail, "muster machine shared add mac "+unknown) {
			p.Errorf("no advice in %q", problem.Detail)
		}
		_, err = p.admin.AddSharedIdentity(p.Context(), api.SharedIdentity{Kind: api.SharedMAC, Value: unknown})
		p.ok(err)
		_, err = p.anonymous.Enroll(p.Context(), q)
		p.ok(err)
	})
}

func TestHostnamesAreUnique(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		wantName := func(n int, name string, warnings ...string) {
			p.Helper()
			r := p.registration(testUUID(n))
			node := must(p, func(ctx context.Context) (api.NodeDetail, error) { return p.admin.Node(ctx, r.NodeID) })
			if node.Hostname != name || r.Hostname != name {
				p.Errorf("machine %d is named %q and its node %q, want %q", n, r.Hostname, node.Hostname, name)
			}
			p.wantWarnings(testUUID(n), warnings...)
		}
		importRow := func(serial, hostname string) error {
			_, err := p.admin.ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{{Serial: serial, Hostname: hostname}}})
			return err
		}
		first, second := p.enrollByToken(1, "debian", testSysinfo(1)), p.enrollByToken(2, "Debian", testSysinfo(2))
		wantName(1, "debian")
		wantName(2, "debian-d-2", "hostname")

		pending, err := p.anonymous.Register(ctx, api.RegisterRequest{ServerUUID: testUUID(3), Hostname: "DEBIAN", Sysinfo: testSysinfo(3)})
		p.ok(err)
		_, err = p.admin.ApproveCode(ctx, pending.ClaimCode)
		p.ok(err)
		wantName(3, "debian-d-3", "hostname")

		_, err = p.admin.OpenWindow(ctx, api.AutoApproveWindow, api.OpenWindowRequest{Duration: 60})
		p.ok(err)
		_, err = p.anonymous.Register(ctx, api.RegisterRequest{ServerUUID: testUUID(4), Hostname: "debian", Sysinfo: fmt.Appendf(nil, `{"UUID":%q}`, testUUID(4))})
		p.ok(err)
		wantName(4, "debian-000005", "hostname")

		p.ok(importRow("D-6", "db1"))
		p.enrollByToken(5, "db1", testSysinfo(5))
		p.enrollByToken(6, "db1", testSysinfo(6))
		wantName(5, "db1-d-5", "hostname")
		wantName(6, "db1")

		report := func(name string) {
			p.Helper()
			_, err := p.anonymous.WithToken(second.APIKey).Refresh(ctx, api.RefreshRequest{Hostname: name, Sysinfo: testSysinfo(2)})
			p.ok(err)
		}
		rename := func(node, name string) error {
			_, err := p.admin.RenameNode(ctx, node, api.RenameRequest{Hostname: name})
			return err
		}
		p.wantProblem(rename(second.NodeID, "DB1"), api.CodeConflict)
		p.wantProblem(rename(second.NodeID, "a b"), api.CodeInvalid)
		p.ok(rename(first.NodeID, "web1"))
		report("Debian") // the name is free now, but must not move by itself
		wantName(2, "debian-d-2", "hostname")
		p.ok(rename(second.NodeID, "web2"))
		report("Debian")
		report("localhost")
		wantName(2, "web2")
		report("WEB1")
		wantName(2, "web2", "hostname")
		report("web3")
		wantName(2, "web2", "hostname")
		p.ok(rename(second.NodeID, "web3"))
		wantName(2, "web3")

		p.newBareMachine(0x20).startSetup() // it reports the name "bare"
		p.wantProblem(importRow("D-9", "bare"), api.CodeInvalid)
		p.wantProblem(importRow("D-9", "web1.example.org"), api.CodeInvalid)
		p.enrollByToken(7, "bare", testSysinfo(7))
		wantName(7, "bare-d-7", "hostname")
	})
}
