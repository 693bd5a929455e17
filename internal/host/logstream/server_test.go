package logstream

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/proto/ticket"
	"muster.internal/internal/testbed"
)

// A fakeSource has past lines, and follows a channel.
type fakeSource struct {
	past      []api.LogLine
	err       error
	live      chan string
	tails     int
	following bool
}

func (f *fakeSource) Tail(_ context.Context, n int, emit func(api.LogLine)) error {
	f.tails++
	for _, l := range f.past[max(0, len(f.past)-n):] {
		emit(l)
	}
	return f.err
}

func (f *fakeSource) Follow(ctx context.Context, emit func(api.LogLine)) error {
	f.following = true
	defer func() { f.following = false }()
	for {
		select {
		case text := <-f.live:
			emit(api.LogLine{Time: time.Now(), Message: text})
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// linesAt returns one line for each Unix time, with that time as its message.
func linesAt(seconds ...int64) (all []api.LogLine) {
	for _, s := range seconds {
		all = append(all, api.LogLine{Time: time.Unix(s, 0), Source: "app", Message: fmt.Sprint(s)})
	}
	return all
}

// A fixture is a server and its control plane, which accepts an upload only while the
// test waits for one.
type fixture struct {
	*testing.T
	server     *Server
	credential setup.Credential
	uploads    chan api.LogUpload
	gone       chan struct{}
}

func runFixture(t *testing.T, sources []*fakeSource, test func(*fixture)) {
	testbed.Synctest(t, func(t *testing.T) {
		f := &fixture{T: t, uploads: make(chan api.LogUpload), gone: make(chan struct{}),
			credential: setup.Credential{ServerUUID: "m1", APIKey: "key", Tickets: setup.TicketKeys{Log: bytes.Repeat([]byte{1}, 32)}}}
		var all []Source
		for _, s := range sources {
			s.live, all = make(chan string), append(all, s)
		}
		f.server = NewServer(t.Context(), func([]resource.Ref) []Source { return all })
		defer f.server.Close()
		test(f)
	})
}

func (f *fixture) LinkLogs(_ context.Context, u api.LogUpload) (api.LogReceipt, error) {
	if text, _ := json.Marshal(u); len(text) > api.MaxLogUpload {
		f.Errorf("an upload has %d bytes", len(text))
	}
	select {
	case <-f.gone:
		return api.LogReceipt{}, api.Problemf(api.CodeGone, "gone")
	case f.uploads <- u:
		return api.LogReceipt{Accepted: true}, nil
	default:
		return api.LogReceipt{}, nil
	}
}

// The clock of the machine under test is a day ahead.
var controlPlaneTime = time.Now().Add(-24 * time.Hour)

func (f *fixture) mint(key []byte, kind api.TicketKind, machine string, age time.Duration) string {
	text, err := ticket.Mint(key, kind, machine, "operator:ada", controlPlaneTime.Add(-age), time.Minute)
	if err != nil {
		f.Fatal(err)
	}
	return text
}

func (f *fixture) start(r api.LogRequest) {
	if r.ID = "s1"; r.Ticket == "" {
		r.Ticket = f.mint(f.credential.Tickets.Log, api.TicketLog, "m1", 0)
	}
	f.server.Start(api.LinkResponse{Logs: []api.LogRequest{r, r}, Time: controlPlaneTime}, f.credential, f) // a repeated request starts no second stream
}

// readUntil merges uploads until the stream ends or a line has the message last.
func (f *fixture) readUntil(last string) (sum api.LogUpload, messages []string) {
	for !sum.End && !slices.Contains(messages, last) {
		u := <-f.uploads
		sum.Older, sum.Dropped, sum.End, sum.Error, sum.Lines = sum.Older || u.Older, sum.Dropped+u.Dropped, u.End, u.Error, append(sum.Lines, u.Lines...)
		for _, l := range u.Lines {
			messages = append(messages, l.Message)
		}
	}
	synctest.Wait()
	return sum, messages
}

func (f *fixture) read(r api.LogRequest) (api.LogUpload, []string) {
	f.start(r)
	return f.readUntil("")
}

func TestTailMergesSources(t *testing.T) {
	runFixture(t, []*fakeSource{{past: linesAt(1, 4, 5)}, {past: linesAt(2, 3, 6)}}, func(f *fixture) {
		for _, c := range []struct {
			request api.LogRequest
			want    string
			older   bool
		}{
			{api.LogRequest{Tail: 6}, "1 2 3 4 5 6", false},
			{api.LogRequest{Tail: 4}, "3 4 5 6", true},
			{api.LogRequest{Tail: 2, Since: time.Unix(5, 0)}, "5 6", false},
			{api.LogRequest{}, "", true},
		} {
			if u, got := f.read(c.request); strings.Join(got, " ") != c.want || u.Older != c.older || u.Error != "" {
				f.Errorf("%+v: got %q, older %v, error %q", c.request, got, u.Older, u.Error)
			}
		}
	})
}

func TestTailIsBounded(t *testing.T) {
	long := api.LogLine{Message: strings.Repeat("<", 2*api.MaxLogMessage)} // six bytes each in JSON
	runFixture(t, []*fakeSource{{past: append(slices.Repeat([]api.LogLine{long}, 600), linesAt(9)...)}}, func(f *fixture) {
		u, got := f.read(api.LogRequest{Tail: api.MaxLogTail})
		if want := maxBacklogBytes/(api.MaxLogMessage+lineOverhead) + 1; len(got) != want || got[len(got)-1] != "9" || !u.Older || !u.Lines[0].Truncated {
			f.Errorf("got %d lines, older %v; want the last %d, truncated", len(got), u.Older, want)
		}
	})
}

func TestFailedSource(t *testing.T) {
	missing := errors.New("container db does not exist")
	runFixture(t, []*fakeSource{{err: missing}, {past: linesAt(1)}}, func(f *fixture) {
		if u, got := f.read(api.LogRequest{Tail: 1}); !slices.Equal(got, []string{"1", missing.Error()}) || u.Error != "" {
			f.Errorf("got %q, error %q", got, u.Error)
		}
	})
	runFixture(t, []*fakeSource{{err: missing}}, func(f *fixture) {
		if u, _ := f.read(api.LogRequest{Tail: 1}); u.Error != missing.Error() {
			f.Errorf("got error %q", u.Error)
		}
	})
}

func TestInvalidRequestReadsNothing(t *testing.T) {
	source := &fakeSource{past: linesAt(1)}
	runFixture(t, []*fakeSource{source}, func(f *fixture) {
		key := f.credential.Tickets.Log
		derived := logKey(setup.Credential{APIKey: f.credential.APIKey})
		for want, r := range map[string]api.LogRequest{
			"not signed with":  {Ticket: f.mint(derived, api.TicketLog, "m1", 0)},
			"for machine m1":   {Ticket: f.mint(key, api.TicketLog, "m2", 0)},
			"not a log ticket": {Ticket: f.mint(key, api.TicketMove, "m1", 0)},
			"expired":          {Ticket: f.mint(key, api.TicketLog, "m1", 2*time.Minute)},
			"invalid service":  {Sources: []resource.Ref{"service:--file=/etc/shadow"}},
		} {
			if u, _ := f.read(r); !strings.Contains(u.Error, want) || source.tails > 0 {
				f.Errorf("got error %q after %d reads, want %q", u.Error, source.tails, want)
			}
		}
	})
}

func TestFollow(t *testing.T) {
	source := &fakeSource{past: linesAt(1)}
	runFixture(t, []*fakeSource{source}, func(f *fixture) {
		f.start(api.LogRequest{Tail: 1, Follow: true})
		f.readUntil("1")
		const flood = 20000
		for i := range flood { // the reader is stalled
			source.live <- fmt.Sprint("line ", i)
		}
		if u, got := f.readUntil(fmt.Sprint("line ", flood-1)); u.Dropped == 0 || u.Dropped+len(got) != flood {
			f.Errorf("got %d lines and %d dropped, want %d in all", len(got), u.Dropped, flood)
		}
		for range 3 {
			began := time.Now()
			if u := <-f.uploads; len(u.Lines) > 0 || time.Since(began) > api.LogKeepalive+uploadInterval {
				f.Errorf("got %+v after %v, want a keepalive", u, time.Since(began))
			}
		}
		close(f.gone)
		time.Sleep(2 * api.LogKeepalive)
		if synctest.Wait(); source.following {
			f.Error("the source is still followed after the reader has left")
		}
	})
}

func TestStoppingAgentTellsReader(t *testing.T) {
	runFixture(t, []*fakeSource{{past: linesAt(1)}}, func(f *fixture) {
		f.start(api.LogRequest{Tail: 1, Follow: true})
		f.readUntil("1")
		go f.server.Close()
		if u, _ := f.readUntil(""); !strings.Contains(u.Error, "is stopping") {
			f.Errorf("got error %q", u.Error)
		}
	})
}

func secretDeclaration(values map[string]string) *resource.Declaration {
	template := ""
	for name := range values {
		template += "{{ " + name + " }}"
	}
	return &resource.Declaration{Values: values, Resources: []resource.Resource{
		{File: &resource.File{Path: "/a", Template: template, Secret: true}}, {File: &resource.File{Path: "/b", Content: "literal-token\n", Secret: true}}}}
}

func TestSecretsAreMasked(t *testing.T) {
	padding := strings.Repeat("x", api.MaxLogMessage-len(maskText))
	cases := [][2]string{
		{"old=former-value new=hunter2-hunter2", "old=[secret] new=[secret]"},
		{"hunter2-\x1b[1mhunter2", "[secret]"},
		{"hunter2-hunter2-overlap!", "[secret]!"},
		{"second-line", "[secret]"},
		{"db.example.net:5432 pa55word literal-token", "db.example.net:5432 [secret] [secret]"},
		{padding + "hunter2-hunter2", padding + maskText},
	}
	source := new(fakeSource)
	for _, c := range cases {
		source.past = append(source.past, api.LogLine{Message: c[0]})
	}
	runFixture(t, []*fakeSource{source}, func(f *fixture) {
		f.server.SetDeclaration(secretDeclaration(map[string]string{"secret_a": "former-value"}))
		f.server.SetDeclaration(secretDeclaration(map[string]string{"secret_a": "hunter2-hunter2", "secret_b": "hunter2-overlap", "secret_c": "first-line\nsecond-line\n",
			"secret_port": "5432", "grant_db_host": "db.example.net", "grant_db_password": "pa55word"}))
		_, got := f.read(api.LogRequest{Tail: 10})
		for i, c := range cases {
			if got[i] != c[1] {
				f.Errorf("%.60q became %.60q, want %.60q", c[0], got[i], c[1])
			}
		}
	})
}

func TestExcerpts(t *testing.T) {
	source := &fakeSource{past: linesAt(1, 2)}
	runFixture(t, []*fakeSource{source}, func(f *fixture) {
		want := []string{"app: 1", "app: 2"}
		r := f.server.AnnotateReport(resource.Report{Lines: []resource.Line{
			{Ref: "service:a.service", Outcome: resource.OutcomeFailed}, {Ref: "service:b.service", Outcome: resource.OutcomeOK}, {Ref: "file:/a", Outcome: resource.OutcomeFailed}}})
		if !slices.Equal(r.Lines[0].Log, want) || r.Lines[1].Log != nil || r.Lines[2].Log != nil {
			f.Errorf("report = %+v", r.Lines)
		}
		refs := []resource.Ref{"service:a.service"}
		f.server.SetDeclaration(&resource.Declaration{Workloads: []resource.Workload{{ID: "down", Resources: refs}, {ID: "up", Resources: refs}}})
		health := []api.PlacementHealth{{ID: "down"}, {ID: "up", Healthy: true}, {ID: "only a check"}}
		for range 2 { // later lines do not change the report
			if h := f.server.AnnotateHealth(health); !slices.Equal(h[0].Log, want) || h[1].Log != nil || h[2].Log != nil {
				f.Errorf("health = %+v", h)
			}
			source.past = linesAt(3)
		}
		health[0].Reason = "another failure"
		if h := f.server.AnnotateHealth(health); !slices.Equal(h[0].Log, []string{"app: 3"}) {
			f.Errorf("health after a new verdict = %+v", h)
		}
	})
}

func TestExcerptIncludesTheFailedRequirement(t *testing.T) {
	var got []resource.Ref
	s := NewServer(t.Context(), func(refs []resource.Ref) []Source {
		got = refs
		return []Source{&fakeSource{past: linesAt(1)}}
	})
	defer s.Close()
	s.Causes = func(context.Context, resource.Ref) []resource.Ref { return []resource.Ref{"service:license.service"} }
	s.AnnotateReport(resource.Report{Lines: []resource.Line{{Ref: "service:a.service", Outcome: resource.OutcomeFailed}}})
	if want := []resource.Ref{"service:a.service", "service:license.service"}; !slices.Equal(got, want) {
		t.Errorf("the excerpt is from the logs of %v, want %v", got, want)
	}
}

func TestConsoleNeedsItsOwnTicket(t *testing.T) {
	runFixture(t, nil, func(f *fixture) {
		f.server.Console = func(context.Context, string, io.Reader, io.Writer) error { return errors.New("opened") }
		if u, _ := f.read(api.LogRequest{Console: "a"}); !strings.Contains(u.Error, "not a console ticket") {
			t.Errorf("with a log ticket: %+v", u)
		}
		if u, _ := f.read(api.LogRequest{Console: "a", Ticket: f.mint(f.credential.Tickets.Log, api.TicketConsole, "m1", 0)}); u.Error != "opened" {
			t.Errorf("with a console ticket: %+v", u)
		}
	})
}
