package machines_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
)

// wantWarnings checks that the machine's page has warnings about exactly these fields.
func wantWarnings(p *Server, uuid string, fields ...string) {
	p.Helper()
	d, err := p.Admin.MachineView(p.Context(), uuid)
	p.OK(err)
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
func sendRaw(p *Server, method, path, key string, pair tls.Certificate, body string) {
	p.Helper()
	conf := &tls.Config{RootCAs: x509.NewCertPool()}
	conf.RootCAs.AppendCertsFromPEM(p.Control.CA())
	req, err := http.NewRequestWithContext(p.Context(), method, p.Control.URL()+path, strings.NewReader(body))
	p.OK(err)
	req.Header.Set("Content-Type", "application/json")
	if key != "" {
		req.Header.Set("Authorization", "Bearer "+key)
	} else {
		conf.Certificates = []tls.Certificate{pair}
	}
	resp, err := (&http.Transport{TLSClientConfig: conf, DisableKeepAlives: true}).RoundTrip(req)
	p.OK(err)
	defer resp.Body.Close()
	if text, _ := io.ReadAll(resp.Body); resp.StatusCode >= 300 {
		p.Fatalf("%s %s: %s", method, path, text)
	}
}

func TestBadInventoryValuesAreWarnings(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		odd := func(uuid string) json.RawMessage {
			return fmt.Appendf(nil, `{"UUID":%q,"Serial Number":"S%s\u0000","Product":"a%sb","k\u0000":1,"MiB of Memory":1e400,"CPU Total Cores":[],
"Manufacturer":"A","Manufacturer":"B","Disks":{"d0":{"Size in GB":-1}},"Network Interfaces":{"ib0":{"MAC Address":"zz"}}}`, uuid, uuid[24:], "\xff")
		}
		fields := []string{"sysinfo.Serial Number", "sysinfo.Product", "sysinfo.k\ufffd", "sysinfo.MiB of Memory", "sysinfo.CPU Total Cores",
			"sysinfo.Manufacturer", "sysinfo.Disks.d0.Size in GB", "sysinfo.Network Interfaces.ib0.MAC Address"}

		_, err := p.Anonymous.Register(ctx, api.RegisterRequest{ServerUUID: SampleUUID(1), Hostname: "$(reboot)", AdminIP: "none", Sysinfo: odd(SampleUUID(1))})
		p.OK(err)
		wantWarnings(p, SampleUUID(1), append([]string{"hostname", "admin_ip"}, fields...)...)
		r := p.Registration(SampleUUID(1))
		if err := json.Unmarshal(r.Sysinfo, new(any)); err != nil || r.Serial != "S"+SampleUUID(1)[24:] || r.Manufacturer != "B" || r.Hostname != "" {
			p.Errorf("stored %+v: %v", r, err)
		}

		p.EnrollByToken(2, "web2.example.org", odd(SampleUUID(2)))
		wantWarnings(p, SampleUUID(2), fields...)

		m := p.NewBareMachine(0x30)
		m.Serial = "S" + m.UUID[24:]
		m.ReportSighting()
		a := m.Announcement()
		a.Sysinfo = odd(m.UUID)
		_, err = p.Enroll.Announce(ctx, a)
		p.OK(err)
		wantWarnings(p, m.UUID, fields...)
		_, err = m.Announce()
		p.OK(err)
		wantWarnings(p, m.UUID)

		long := Incompressible(1000)
		disks := `"disks":[{"path":"/dev/sda","size":"big","serial":"a\u0000b"},{"size":1},{"path":"/dev/sdc","size":-1,"vendor":"` + long + `","model":"` +
			strings.ToUpper(long[500:]+long[:500]) + `","serial":"` + Incompressible(5000)[1000:] + `"},{"path":"/dev/sdd","serial":"D","contents":7}]`
		diskFields := []string{"disks[0].size", "disks[0].serial", "disks[1].path", "disks[2].size", "disks[2].vendor", "disks[2].model", "disks[2].serial", "disks[3]", "disks[3].contents"}
		sendRaw(p, "POST", "/v1/booter/registrations/"+m.UUID+"/survey", p.EnrollKey, tls.Certificate{}, `{"session":"`+m.Session+`",`+disks+`}`)
		wantWarnings(p, m.UUID, diskFields...)
		if got := p.Registration(m.UUID).Disks; len(got) != 3 || got[2].Identity() != "" {
			p.Errorf("want three disks, the last without an identity because its contents are unknown: %+v", got)
		}

		h := p.NewAgent(0x40)
		sendRaw(p, "POST", "/v1/agent/refresh", h.Key, tls.Certificate{}, fmt.Sprintf(`{"setup_attempt":1,"sysinfo":%s,%s}`, odd(h.UUID), disks))
		wantWarnings(p, h.UUID, slices.Concat([]string{"serial"}, fields, diskFields)...)
		view, err := p.Admin.MachineView(ctx, h.UUID)
		p.OK(err)
		p.OK(ErrorOf(p.Admin.TransitionMachine(ctx, view.MachineID, lifecycle.Forget)))
		_, err = p.Anonymous.WithToken(h.Key).Refresh(ctx, api.RefreshRequest{Attempt: 1, Sysinfo: fmt.Appendf(nil, `{"UUID":%q}`, h.UUID)})
		p.OK(err)
		sendRaw(p, "PUT", "/v1/link/hardware", "", h.Pair, "{\"vendor\":\"\xff\x01\","+`"memory_mib":1e400,"nics":[{"mac":"zz"}],"serial":"a","serial":"b",`+disks+`}`)
		wantWarnings(p, h.UUID, append([]string{"vendor", "memory_mib", "nics[0].mac", "serial"}, diskFields...)...)
		p.OK(h.Client.LinkHardware(ctx, api.Hardware{Vendor: "ACME"}))
		wantWarnings(p, h.UUID)
	})
}

func TestSharedMACIsNotEvidence(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		withNIC := func(n int, name, mac string) json.RawMessage {
			return fmt.Appendf(nil, `{"UUID":%q,"Serial Number":"D-%d","Network Interfaces":{"eno1":{"MAC Address":"52:54:00:00:00:%02x"},%q:{"MAC Address":%q}}}`, SampleUUID(n), n, n, name, mac)
		}
		for n := 1; n <= 2; n++ {
			p.EnrollByToken(n, "", withNIC(n, "usb0", "be:3a:f2:b6:05:9f"))
			p.EnrollByToken(n+2, "", withNIC(n+2, "virbr0", "52:54:00:aa:bb:cc"))
		}
		const unknown = "3c:ec:ef:00:00:99"
		p.EnrollByToken(5, "", withNIC(5, "usb0", unknown))
		q := p.TokenRequest(6, "", withNIC(6, "usb0", unknown))
		_, err := p.Anonymous.Enroll(p.Context(), q)
		if problem := p.WantProblem(err, api.CodeConflict); !strings.Contains(problem.Detail, "muster machine identity shared add mac "+unknown) {
			p.Errorf("no advice in %q", problem.Detail)
		}
		_, err = p.Admin.AddSharedIdentity(p.Context(), api.SharedIdentity{Kind: api.SharedMAC, Value: unknown})
		p.OK(err)
		_, err = p.Anonymous.Enroll(p.Context(), q)
		p.OK(err)
	})
}

func TestHostnamesAreUnique(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		wantName := func(n int, name string, warnings ...string) {
			p.Helper()
			r := p.Registration(SampleUUID(n))
			node := MustCall(p, func(ctx context.Context) (api.NodeDetail, error) { return p.Admin.Node(ctx, r.NodeID) })
			if node.Hostname != name || r.Hostname != name {
				p.Errorf("machine %d is named %q and its node %q, want %q", n, r.Hostname, node.Hostname, name)
			}
			wantWarnings(p, SampleUUID(n), warnings...)
		}
		importRow := func(serial, hostname string) error {
			_, err := p.Admin.ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{{Serial: serial, Hostname: hostname}}})
			return err
		}
		first, second := p.EnrollByToken(1, "debian", SampleSysinfo(1)), p.EnrollByToken(2, "Debian", SampleSysinfo(2))
		wantName(1, "debian")
		wantName(2, "debian-d-2", "hostname")

		pending, err := p.Anonymous.Register(ctx, api.RegisterRequest{ServerUUID: SampleUUID(3), Hostname: "DEBIAN", Sysinfo: SampleSysinfo(3)})
		p.OK(err)
		_, err = p.Admin.ApproveCode(ctx, api.CodeApproval{Code: pending.ApprovalCode})
		p.OK(err)
		wantName(3, "debian-d-3", "hostname")

		_, err = p.Admin.OpenWindow(ctx, api.AutoApproveWindow, api.OpenWindowRequest{Duration: 60})
		p.OK(err)
		_, err = p.Anonymous.Register(ctx, api.RegisterRequest{ServerUUID: SampleUUID(4), Hostname: "debian", Sysinfo: fmt.Appendf(nil, `{"UUID":%q}`, SampleUUID(4))})
		p.OK(err)
		wantName(4, "debian-000005", "hostname")

		p.OK(importRow("D-6", "db1"))
		p.EnrollByToken(5, "db1", SampleSysinfo(5))
		p.EnrollByToken(6, "db1", SampleSysinfo(6))
		wantName(5, "db1-d-5", "hostname")
		wantName(6, "db1")

		report := func(name string) {
			p.Helper()
			_, err := p.Anonymous.WithToken(second.APIKey).Refresh(ctx, api.RefreshRequest{Hostname: name, Sysinfo: SampleSysinfo(2)})
			p.OK(err)
		}
		rename := func(node, name string) error {
			_, err := p.Admin.ChangeMachines(ctx, api.MachineChange{IDs: []string{node}, Hostname: new(name)})
			return err
		}
		p.WantProblem(rename(second.NodeID, "DB1"), api.CodeConflict)
		p.WantProblem(rename(second.NodeID, "a b"), api.CodeInvalid)
		p.OK(rename(first.NodeID, "web1"))
		report("Debian") // the name is free now, but must not move by itself
		wantName(2, "debian-d-2", "hostname")
		p.OK(rename(second.NodeID, "web2"))
		report("Debian")
		report("localhost")
		wantName(2, "web2")
		report("WEB1")
		wantName(2, "web2", "hostname")
		report("web3")
		wantName(2, "web2", "hostname")
		p.OK(rename(second.NodeID, "web3"))
		wantName(2, "web3")

		p.NewBareMachine(0x20).StartSetup() // it reports the name "bare"
		p.WantProblem(importRow("D-9", "bare"), api.CodeInvalid)
		p.WantProblem(importRow("D-9", "web1.example.org"), api.CodeInvalid)
		p.EnrollByToken(7, "bare", SampleSysinfo(7))
		wantName(7, "bare-d-7", "hostname")
	})
}
