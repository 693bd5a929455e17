package boot

import (
	"net/netip"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/proto/dhcp"
)

func TestSignedChainIsOffered(t *testing.T) {
	for name, c := range map[string]struct {
		arch   uint16
		change func(*Env, *api.BootPolicy)
		want   string
	}{
		"PXE":                 {arch: 7, want: "shimx64.efi"},
		"byte code":           {arch: 9, want: "shimx64.efi"},
		"HTTP boot":           {arch: 16, want: "shimx64.efi"},
		"BIOS":                {arch: 0, want: "undionly.kpxe"},
		"arm64":               {arch: 11, want: "snponly-arm64.efi"},
		"without GRUB":        {7, func(e *Env, _ *api.BootPolicy) { e.HasLoader = func(n string) bool { return !IsGRUB(n) } }, "snponly.efi"},
		"proxy":               {7, func(e *Env, _ *api.BootPolicy) { e.Proxy = true }, "shimx64.efi"},
		"HTTP boot and proxy": {16, func(e *Env, _ *api.BootPolicy) { e.Proxy = true }, "snponly.efi"},
		"SmartOS":             {7, func(e *Env, _ *api.BootPolicy) { e.Staged = env(smartImage("enroll-1", "a")).Staged }, "snponly.efi"},
		"quirk": {7, func(_ *Env, p *api.BootPolicy) {
			p.Quirks = []api.FirmwareQuirk{{Name: "old", Match: api.QuirkMatch{MACPrefixes: []string{"52:54"}}, Effect: api.QuirkEffect{Loader: "ipxe.efi"}}}
		}, "ipxe.efi"},
	} {
		e, p := env(bothArches(linuxImage("enroll-1", "a"))), policy()
		e.HasLoader = func(string) bool { return true }
		if c.change != nil {
			c.change(&e, p)
		}
		q := discover(c.arch)
		if c.arch == 16 {
			q.Class = dhcp.HTTPClass
		}
		if d := Decide(q, NewMachine(rec(api.Enrolling)), NewPolicy(p), e); !d.Serve || d.Loader != c.want {
			t.Errorf("%s: loader %q, want %q: %s", name, d.Loader, c.want, d.Why())
		}
	}
}

func TestRenderGRUB(t *testing.T) {
	all := string(GRUBConfig(site(), false))
	for _, c := range []struct {
		kind api.ImageKind
		mode Mode
	}{{api.LinuxImage, Enroll}, {api.LinuxImage, Node}, {api.LinuxImage, Rescue}, {api.SmartOSImage, Node}} {
		d, r := decided(t, c.kind, c.mode)
		r.KernelArgs = append(r.KernelArgs, "a=$root;reboot")
		script, err := new(GRUBQuery).Render(d, r, site(), now, Extra{Nonce: "n0nce"})
		if err != nil {
			t.Fatal(err)
		}
		if forHEAD, _ := new(GRUBQuery).Render(d, r, site(), now, Extra{}); len(forHEAD) != len(script) {
			t.Errorf("%s: HEAD announces %d bytes, but GET sends %d", c.mode, len(forHEAD), len(script))
		}
		all += "\n" + strings.TrimRight(string(script), "# \n") + "\n"
	}
	golden(t, "scripts.grub", all)

	d, r := decided(t, api.LinuxImage, Node)
	r.KernelArgs = []string{"a';reboot;'"}
	if script, err := new(GRUBQuery).Render(d, r, site(), now, Extra{}); err == nil {
		t.Errorf("a kernel argument with quotes was rendered:\n%s", script)
	}
}

func TestParseGRUBQuery(t *testing.T) {
	got := ParseGRUBQuery("uuid=u&cpu=x86_64&serial=A%20B%41&uuid=forged&cpu=arm64")
	if want := (GRUBQuery{UUID: "u", CPU: "x86_64", Serial: "A B%41&uuid=forged&cpu=arm64"}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestOptionalFiles(t *testing.T) {
	for name, want := range map[string]bool{
		"52-54-00-77-00-01/revocations_sbat.efi": true, "/boot/52-54-00-77-00-01//shim_certificate_0.efi": true, "/grub/x86_64-efi/fs.lst": true,
		"/grub/x86_64-efi/grub.cfg": true, "/grub/grub.cfg-default": true,
		"/grub/grub.cfg": false, "52-54-00-77-00-01/grubx64.efi": false, "/grub/x86_64-efi/normal.mod": false, "pxelinux.0": false,
	} {
		if IsOptionalFile(name) != want {
			t.Errorf("%s: optional = %v", name, !want)
		}
	}
}

func TestGRUBWithSiteDHCP(t *testing.T) {
	d, r := decided(t, api.LinuxImage, Node)
	d.Address, d.Gateway = netip.Prefix{}, netip.Addr{}
	script, err := ParseGRUBQuery("ip=10.9.0.58&mask=ffffff00&routers=0a0900010a090002&dns=&serial=").Render(d, r, site(), now, Extra{})
	if want := "'muster.ip=10.9.0.58/255.255.255.0' 'muster.gw=10.9.0.1'"; err != nil || !strings.Contains(string(script), want) {
		t.Errorf("the script lacks %s: %v\n%s", want, err, script)
	}
	if _, err := ParseGRUBQuery("ip=10.9.0.58%20init=x&mask=ffffff00&serial=").Render(d, r, site(), now, Extra{}); err == nil {
		t.Error("a script was rendered without a valid address")
	}
}

func TestGRUBRefusalIsQuoted(t *testing.T) {
	if got, want := GRUBRefusal("it's; reboot $x"), `echo 'muster: it'\''s; reboot $x'`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
