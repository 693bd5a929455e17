package agent_test

import (
	"errors"
	"reflect"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/agent"
)

// A fakeRegisterClient returns scripted responses and advances a fake clock when it waits.
type fakeRegisterClient struct {
	registers []any // RegisterReply or error
	answers   []any // RegisterStatus or error
	notReady  error
	storeErr  error
	now       time.Duration
	did       []string
	shown     string
}

func (d *fakeRegisterClient) next(list *[]any) any {
	if len(*list) == 0 {
		d.now += 30 * time.Second
		return api.RegisterStatus{State: api.Pending}
	}
	v := (*list)[0]
	*list = (*list)[1:]
	return v
}

func (d *fakeRegisterClient) Register() (api.RegisterReply, error) {
	d.did = append(d.did, "register")
	switch v := d.next(&d.registers).(type) {
	case api.RegisterReply:
		return v, nil
	case error:
		return api.RegisterReply{}, v
	}
	return api.RegisterReply{State: api.Pending, ApprovalCode: "ABC-123", PollToken: "t"}, nil
}

func (d *fakeRegisterClient) Status(token string, wait time.Duration) (api.RegisterStatus, error) {
	switch v := d.next(&d.answers).(type) {
	case api.RegisterStatus:
		return v, nil
	case error:
		return api.RegisterStatus{}, v
	}
	panic("a scripted answer must be a status or an error")
}

func (d *fakeRegisterClient) Ready() error { return d.notReady }
func (d *fakeRegisterClient) Store(key string) error {
	d.did = append(d.did, "store "+key)
	return d.storeErr
}
func (d *fakeRegisterClient) ShowCode(code string) {
	d.did, d.shown = append(d.did, "show "+code), code
}
func (d *fakeRegisterClient) HideCode()              { d.did, d.shown = append(d.did, "hide"), "" }
func (d *fakeRegisterClient) Log(s string)           {}
func (d *fakeRegisterClient) Elapsed() time.Duration { return d.now }
func (d *fakeRegisterClient) Pause(t time.Duration) error {
	d.now += t
	return nil
}

func TestRegister(t *testing.T) {
	pending := api.RegisterStatus{State: api.Pending}
	approved := api.RegisterStatus{State: api.Approved, APIKey: "mus_k"}
	unreachable := api.Problemf(api.CodeUnavailable, "not now")
	for _, c := range []struct {
		name string
		door fakeRegisterClient
		want string // substring of the error; empty for success
		did  []string
	}{
		{"approved at once", fakeRegisterClient{answers: []any{approved}}, "", []string{"register", "show ABC-123", "store mus_k", "hide"}},
		{"approved after a while", fakeRegisterClient{answers: []any{pending, errors.New("reset"), unreachable, pending, approved}}, "", []string{"register", "show ABC-123", "store mus_k", "hide"}},
		{"control plane comes up late", fakeRegisterClient{registers: []any{errors.New("refused"), unreachable}, answers: []any{approved}}, "", []string{"register", "register", "register", "show ABC-123", "store mus_k", "hide"}},
		{"no code, a window was open", fakeRegisterClient{registers: []any{api.RegisterReply{State: api.Approved, PollToken: "t"}}, answers: []any{approved}}, "", []string{"register", "store mus_k", "hide"}},
		{"refused: already approved", fakeRegisterClient{registers: []any{api.Problemf(api.CodeConflict, "it is approved")}}, "it is approved", []string{"register"}},
		{"never approved", fakeRegisterClient{}, "within an hour", []string{"register", "show ABC-123", "hide"}},
		{"token is unknown", fakeRegisterClient{answers: []any{api.Problemf(api.CodeNotFound, "no such token")}}, "no such token", []string{"register", "show ABC-123", "hide"}},
		{"disabled", fakeRegisterClient{answers: []any{pending, api.RegisterStatus{State: api.Disabled}}}, "disabled", []string{"register", "show ABC-123", "hide"}},
		{"key was lost", fakeRegisterClient{answers: []any{api.RegisterStatus{State: api.Approved, Delivered: true}}}, "already delivered", []string{"register", "show ABC-123", "hide"}},
		{"nowhere to store", fakeRegisterClient{notReady: errors.New("read-only file system")}, "read-only", nil},
		{"storing fails", fakeRegisterClient{storeErr: errors.New("disk full"), answers: []any{approved}}, "delivered only once; ask an operator to disable", []string{"register", "show ABC-123", "store mus_k", "hide"}},
		{"never answers", fakeRegisterClient{registers: repeatValue(2000, errors.New("refused"))}, "did not respond", nil},
	} {
		err := agent.Register(&c.door)
		if c.want == "" && err != nil || c.want != "" && (err == nil || !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%s: got %v, want %q", c.name, err, c.want)
		}
		if c.did != nil && !reflect.DeepEqual(c.door.did, c.did) {
			t.Errorf("%s: did %q, want %q", c.name, c.door.did, c.did)
		}
		if c.door.shown != "" {
			t.Errorf("%s: the code is still shown", c.name)
		}
		if c.door.now > agent.RegisterTimeout+time.Minute {
			t.Errorf("%s: it took %v", c.name, c.door.now)
		}
		if err != nil && strings.Contains(err.Error(), "mus_k") {
			t.Errorf("%s: the key is in the error", c.name)
		}
	}
}

func repeatValue(n int, v any) []any {
	all := make([]any, n)
	for i := range all {
		all[i] = v
	}
	return all
}

func TestScheduleHeartbeat(t *testing.T) {
	refused := api.Problemf(api.CodeUnauthenticated, "unknown key")
	busy := api.Problemf(api.CodeUnavailable, "busy")
	busy.RetryAfter = 20
	for _, c := range []struct {
		name     string
		next     int
		err      error
		failures int
		lo, hi   time.Duration
		say      string
	}{
		{"server interval", 60, nil, 0, 54 * time.Second, 66 * time.Second, ""},
		{"default interval", 0, nil, 0, 27 * time.Second, 33 * time.Second, ""},
		{"absurd interval", 1 << 40, nil, 0, 9 * time.Minute, 11 * time.Minute, ""},
		{"first failure", 0, errors.New("refused"), 0, time.Second, 3 * time.Second, "retrying: refused"},
		{"fourth failure", 0, errors.New("refused"), 3, time.Second, 17 * time.Second, ""},
		{"for days", 0, errors.New("refused"), 100000, time.Second, 61 * time.Second, ""},
		{"Retry-After", 0, busy, 7, 20 * time.Second, 40 * time.Second, ""},
		{"refused", 0, refused, 0, 5 * time.Minute, 10 * time.Minute, "rejected this machine's credential"},
		{"still refused", 0, refused, 9, 5 * time.Minute, 10 * time.Minute, ""},
	} {
		for _, jitter := range []float64{0, 0.5, 0.999} {
			p := agent.ScheduleHeartbeat(c.next, c.err, c.failures, jitter)
			if p.After < c.lo || p.After > c.hi || c.say == "" && p.Message != "" || !strings.Contains(p.Message, c.say) {
				t.Errorf("%s: got %+v, want %v to %v, %q", c.name, p, c.lo, c.hi, c.say)
			}
		}
	}
}
