package booter

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/netip"
	"regexp"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/testbed"
)

const someShadow = "$6$saltsalt$QQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQQ"

// TakeRootPassword records the request and returns a fixed hash.
func (p *fakePlane) TakeRootPassword(_ context.Context, mac string, q api.BootSecretRequest) (api.BootSecret, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.down {
		return api.BootSecret{}, errDown
	}
	p.asked = append(p.asked, mac+" "+q.Nonce)
	return api.BootSecret{RootPasswordHash: someShadow}, nil
}

var onceURL = regexp.MustCompile(`muster\.once=(\S+)`)

// TestRootPasswordOnLinux checks that the script contains a nonce instead of the hash.
// The nonce works once, only for its machine, and until the next boot replaces it.
func TestRootPasswordOnLinux(t *testing.T) {
	p := newFakePlane()
	ref := p.addImage("node-1", strings.Repeat("kernel", 10), "initrd")
	p.do(func() { p.policy.Networks = adminNetwork() })
	with := enrolledRecord(1, ref)
	with.RootPassword = true
	p.set(with)
	p.set(enrolledRecord(2, ref))
	cfg := loopbackConfig(t, p)
	var log testbed.Buffer
	cfg.Log = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	b, _ := run(t, cfg)
	waitStaged(t, b, ref)
	get := func(path string) (int, string) {
		t.Helper()
		if !strings.HasPrefix(path, "http") {
			path = fmt.Sprintf("http://127.0.0.1:%d/boot/%s", b.Ports().HTTP, path)
		}
		a, err := http.Get(path)
		if err != nil {
			t.Fatal(err)
		}
		defer a.Body.Close()
		body, err := io.ReadAll(a.Body)
		if err != nil {
			t.Fatal(err)
		}
		return a.StatusCode, string(body)
	}
	promise := func() string {
		t.Helper()
		_, script := get("52-54-00-77-00-01/script.ipxe")
		m := onceURL.FindStringSubmatch(script)
		if m == nil || strings.Contains(script, "$6$") {
			t.Fatalf("script:\n%s", script)
		}
		return m[1]
	}
	if _, script := get("52-54-00-77-00-02/script.ipxe"); onceURL.MatchString(script) {
		t.Error("a machine without a root password got a nonce")
	}
	stale := promise()
	url := promise()
	nonce := url[strings.LastIndex(url, "/")+1:]
	if code, _ := get(stale); code != 404 {
		t.Errorf("the nonce of an earlier boot: %d", code)
	}
	if code, _ := get("52-54-00-77-00-02/once/" + nonce); code != 404 {
		t.Errorf("another machine's nonce: %d", code)
	}
	if code, body := get(url); code != 200 || body != someShadow+"\n" {
		t.Errorf("%d %q", code, body)
	}
	if code, _ := get(url); code != 404 {
		t.Errorf("a second time: %d", code)
	}
	if len(p.asked) != 1 || p.asked[0] != mac(1)+" "+nonce {
		t.Errorf("the control plane was asked %q", p.asked)
	}
	// During an outage the boot continues without the password, and logs a warning.
	url = promise()
	p.mu.Lock()
	p.down = true
	p.mu.Unlock()
	if code, _ := get(url); code != 503 {
		t.Errorf("without a control plane: %d", code)
	}
	output := log.String()
	if !strings.Contains(output, "the machine boots without its root password") {
		t.Error("the warning was not logged")
	}
	if strings.Contains(output, "$6$") || strings.Contains(output, nonce) {
		t.Error("the log contains a secret")
	}
}

// TestRootPasswordRequiresMachineAddress checks, for both image kinds, that a script
// request from another address gets no secret and does not invalidate the machine's
// nonce.
func TestRootPasswordRequiresMachineAddress(t *testing.T) {
	p := newFakePlane()
	b := newOfflineBooter(t, p)
	m := dhcp.MAC{0x52, 0x54, 0, 0x77, 0, 1}
	rec := enrolledRecord(1, nil)
	rec.RootPassword = true
	for _, kind := range []api.ImageKind{api.LinuxImage, api.SmartOSImage} {
		d := boot.Decision{Serve: true, Mode: boot.Node, Image: &api.Image{Kind: kind}, Address: netip.MustParsePrefix("10.77.0.102/16")}
		asks := func(from string) boot.Extra {
			return b.bootSecrets(&http.Request{Method: http.MethodGet, RemoteAddr: from}, m, &d, &rec)
		}
		mine := asks("10.77.0.102:4711")
		if (mine.Nonce != "") != (kind == api.LinuxImage) || (mine.RootShadow != "") != (kind == api.SmartOSImage) {
			t.Errorf("%s: the machine itself gets %+v", kind, mine)
		}
		for _, from := range []string{"10.77.0.66:4711", "[::ffff:10.77.0.66]:4711", "127.0.0.1:1", "", "nonsense"} {
			if x := asks(from); x != (boot.Extra{}) {
				t.Errorf("%s: %q gets %+v", kind, from, x)
			}
		}
		if kind == api.LinuxImage && !b.secrets.redeem(m, mine.Nonce, time.Now()) {
			t.Error("a request from another address invalidated the machine's nonce")
		}
	}
	if n := b.counters.snapshot()["http_secrets_refused"]; n != 10 {
		t.Errorf("%d refusals counted", n)
	}
}

// A machine in rescue mode must learn of a revoked key even after the mode has expired.
func TestServeSSHKeys(t *testing.T) {
	p := newFakePlane()
	ref := p.addImage("node-1", "kernel", "initrd")
	p.do(func() {
		p.policy.Networks, p.policy.SSHKeys = adminNetwork(), []string{"ssh-ed25519 AAAA a", "ssh-ed25519 BBBB b"}
	})
	retired := enrolledRecord(1, ref)
	retired.State = api.BootDecommissioned
	p.set(retired)
	p.set(enrolledRecord(2, ref))
	b, _ := run(t, loopbackConfig(t, p))
	waitStaged(t, b, ref)
	for n, served := range map[int]bool{1: true, 2: true, 3: false} {
		r, err := http.Get(fmt.Sprintf("http://127.0.0.1:%d/boot/52-54-00-77-00-%02d/authorized_keys", b.Ports().HTTP, n))
		if err != nil {
			t.Fatal(err)
		}
		body, _ := io.ReadAll(r.Body)
		r.Body.Close()
		if (string(body) == "ssh-ed25519 AAAA a\nssh-ed25519 BBBB b\n") != served || (r.StatusCode == http.StatusOK) != served || r.Header.Get("Date") == "" {
			t.Errorf("machine %d: %s, %q, %v", n, r.Status, body, r.Header)
		}
	}
}
