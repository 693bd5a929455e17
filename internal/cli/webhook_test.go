package cli

import (
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"muster.internal/internal/testbed"
)

func webhookHowTo(t *testing.T) testbed.Page {
	t.Helper()
	text, err := os.ReadFile("../../docs/how-to/send-events-to-a-webhook.md")
	if err != nil {
		t.Fatal(err)
	}
	return testbed.Page{Text: string(text)}
}

// TestWebhookHowTo runs the page's commands. In the output shown, three dots stand for any
// lines, and times, secrets and column widths may differ.
func TestWebhookHowTo(t *testing.T) {
	t.Parallel()
	var status atomic.Int32
	receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(int(status.Load())) }))
	defer receiver.Close()
	local := strings.NewReplacer("https://ops.example.net", receiver.URL, "ops.example.net", receiver.Listener.Addr().String())
	varying := regexp.MustCompile(`whsec_\S+|\d+ms|\d+[sm] ago|in \d+s|\b(now|due)\b|\(\d+ failures? in a row\)|pending +\d+`)
	normalize := func(s string) string {
		return strings.Join(strings.Fields(varying.ReplaceAllString(s, "~")), " ")
	}
	f := newTestFleet(t, 0)
	commands := 0
	for _, block := range webhookHowTo(t).Blocks("console") {
		status.Store(http.StatusNoContent)
		if strings.Contains(block, "503") {
			status.Store(http.StatusServiceUnavailable)
		}
		for _, step := range strings.Split("\n"+local.Replace(block), "\n$ muster ")[1:] {
			command, want, _ := strings.Cut(step, "\n")
			if commands++; strings.HasPrefix(command, "webhook deliveries") {
				f.eventually(command, "503")
			}
			code, stdout, stderr := f.runCommand("", command)
			want, partial := strings.CutSuffix(normalize(want), "...")
			if got := normalize(stderr + stdout); code != exitOK || got != want && !(partial && strings.HasPrefix(got, want)) {
				t.Fatalf("muster %s: exit code %d, output:\n%s%s\nwant:\n%s", command, code, stderr, stdout, want)
			}
		}
	}
	if commands < 8 {
		t.Errorf("ran only %d commands", commands)
	}
}

func TestWebhookCommandsReportFailures(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 0)
	f.expect(exitUsage, "", "webhook add meta http://169.254.169.254/", "link-local", "--webhook-allow 169.254.169.254/32")
	f.expect(exitUsage, "", "webhook add all http://127.0.0.1:1 --kind node.*", "without wildcards")
	for _, kind := range []string{"nodes", "nodes.disconnected"} {
		f.expect(exitUsage, "", "webhook add typo http://127.0.0.1:1 --kind key --kind "+kind, `"nodes" is not a subject type`, "module, node, operator")
	}
	f.expect(exitOK, "http://127.0.0.1:1/token\n", "webhook add dead - --kind firmware", `added for http://127.0.0.1:1;`)
	for range 2 {
		f.expect(exitFailed, "", "webhook test dead", "connection refused", "muster webhook show dead")
	}
	f.succeed("webhook show dead 1", `state +failed`, `"type": "webhook.test"`)
	f.succeed("webhook deliveries dead --limit 1", `\n2 +webhook.test`, "use --before 2")
	f.succeed("webhook deliveries dead --before 2", `ERROR\n1 +webhook.test`)
	f.expect(exitNotFound, "", "webhook redeliver dead 3", "no delivery 3")
	f.expect(exitNotFound, "", "webhook rm absent", "no webhook")
}
