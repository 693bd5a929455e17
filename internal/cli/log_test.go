package cli

import (
	"bytes"
	"context"
	"io"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// interruptingWriter cancels a command at its first output.
type interruptingWriter struct {
	io.Writer
	interrupt func()
}

func (w interruptingWriter) Write(b []byte) (int, error) {
	defer w.interrupt()
	return w.Writer.Write(b)
}

// TestReadLogsHowTo runs the console blocks of the guide. Each line of output that they
// show must be printed, where "..." matches anything.
func TestReadLogsHowTo(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../docs/how-to/read-logs.md")
	if err != nil {
		t.Fatal(err)
	}
	f := newTestFleet(t, 1, func(cfg *dev.Config) {
		cfg.Probe = func(agent.Target) agent.Probe { return agent.Probe{Reason: "connection refused on port 8080"} }
	})
	f.addNode("SIM00001", "web1")
	f.succeed("module add " + f.writeFile("web.yaml", "module: web\nplace: {replicas: 1}\nhealth: {port: 8080}\nresources:\n- service: {name: web}\n"))
	f.eventually("placement show web-1", "last log lines")
	for _, step := range strings.Split("\n"+strings.Join(testbed.Page{Text: string(text)}.Blocks("console"), ""), "\n$ muster ")[1:] {
		command, output, _ := strings.Cut(step, "\n")
		var patterns []string
		for line := range strings.Lines(output) {
			patterns = append(patterns, "(?m)^"+strings.ReplaceAll(regexp.QuoteMeta(strings.TrimSuffix(line, "\n")), `\.\.\.`, ".*")+"$")
		}
		if !strings.Contains(command, "--follow") {
			f.succeed(command, patterns...)
			continue
		}
		var out bytes.Buffer
		ctx, interrupt := context.WithTimeout(t.Context(), time.Minute)
		e := f.newEnv("")
		e.stdout, e.stderr = interruptingWriter{&out, interrupt}, &out
		if code := run(ctx, e, strings.Fields(command)); code != exitOK || !regexp.MustCompile(patterns[0]).Match(out.Bytes()) {
			t.Errorf("muster %s: exit code %d\n%s", command, code, &out)
		}
		interrupt()
	}
	f.succeed("node report web1 --now")
	f.expect(exitFailed, "", "node report web1 --health", `last log lines of \S+:\n(.*\n)*  web: level=error`)
	f.succeed("node logs web1 --unit absent", "no log lines found")
	f.expect(exitUsage, "", "node logs web1 --unit a --container bb", "mutually exclusive")
	f.expect(exitUsage, "", "node logs web1 --since yesterday", "neither a duration")
	f.succeed("module add " + f.moduleFile("motd", "replicas: 1") + " --wait --timeout 2m")
	f.expect(exitConflict, "", "placement logs motd-1", "keeps no service or container running")
}

func TestLogOutput(t *testing.T) {
	var out, errs bytes.Buffer
	now := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
	a := &app{env: env{stdout: &out, stderr: &errs, now: func() time.Time { return now }}}
	c := new(cobra.Command)
	c.SetContext(t.Context())
	err := a.streamLogs(c, func(_ context.Context, _ string, q api.LogQuery, f func(api.LogBatch) error) error {
		if q.Tail != api.MaxLogTail || !q.Since.Equal(now.Add(-time.Hour)) {
			t.Errorf("query = %+v", q)
		}
		return f(api.LogBatch{Older: true, Dropped: 7, Lines: []api.LogLine{
			{Time: now, Source: "web\x1b[2J", Message: "\x1b]52;c;eA==\aok\r\u009b\n2026-03-01 12:00:00  sshd: forged", Truncated: true}}})
	}, "n", logOptions{since: sinceFlag{age: time.Hour}})
	if want := "2026-03-01 12:00:00  web: ok··\n    2026-03-01 12:00:00  sshd: forged [truncated]\n"; err != nil || out.String() != want {
		t.Errorf("got %q, %v; want %q", &out, err, want)
	}
	for _, want := range []string{"dropped 7 lines", "showing only the last 1 line"} {
		if !strings.Contains(errs.String(), want) {
			t.Errorf("standard error lacks %q: %s", want, &errs)
		}
	}
}
