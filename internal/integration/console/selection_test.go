package console_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/console"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sim/dev"
)

// The API is a stub, because enrolling this many nodes takes minutes.
func TestUpgradeOfTenThousandNodes(t *testing.T) {
	t.Parallel()
	const size = 10_050 // more than a form may have fields
	machines := make([]api.MachineView, size)
	for i := range machines {
		id := fmt.Sprintf("01900000-0000-7000-8000-%012d", i)
		machines[i] = api.MachineView{ID: id, Name: fmt.Sprint("n", i), ServerUUID: id, NodeID: id, NodePolicy: api.PolicyInService}
	}
	machines[0].NodePolicy, machines[1].NodePolicy = api.PolicyGracefulRemove, api.PolicyQuiesce
	var requests atomic.Int32
	reboots := make(chan []byte, 10)
	stub := http.NewServeMux()
	answer := func(o *api.Operation, respond func(*http.Request) any) {
		stub.HandleFunc(o.Route, func(w http.ResponseWriter, r *http.Request) {
			requests.Add(1)
			w.Header().Set("Content-Type", "application/json")
			json.NewEncoder(w).Encode(respond(r))
		})
	}
	answer(api.OpCurrentOperator, func(*http.Request) any { return api.Operator{Name: "ada", Role: api.Admin} })
	answer(api.OpImages, func(*http.Request) any { return api.Page[api.Image]{} })
	answer(api.OpDryRun, func(*http.Request) any { return api.DryRunResult{} })
	answer(api.OpMachineViews, func(r *http.Request) any {
		start, _ := strconv.Atoi(r.FormValue("after"))
		limit, _ := strconv.Atoi(r.FormValue("limit"))
		page := api.MachineViewPage{Items: machines[start:min(start+limit, size)], Total: size}
		if start+limit < size {
			page.Next = strconv.Itoa(start + limit)
		}
		return page
	})
	answer(api.OpRebootNodes, func(r *http.Request) any {
		body, _ := io.ReadAll(r.Body)
		reboots <- body
		return api.Rollout{ID: "r"}
	})
	server := httptest.NewServer(console.New(stub, console.Options{}))
	defer server.Close()
	v, session := &visitor{t, server.URL, server.Client()}, []string{"Cookie", "muster_session=token"}

	const reboot = "/actions/node-reboot?list=/machines"
	opened := v.get(reboot, session...)
	if text := textOf(opened.root); !strings.Contains(text, "Reboot 10049 machines") || len(text) > 2000 {
		t.Errorf("the dialog has %d characters: %.2000s", len(text), text)
	}
	if r := v.post(reboot, opened.form(), session...); !r.succeeded() || len(reboots) != 1 {
		t.Fatalf("%s after %d reboot requests: %.2000s", r.Status, len(reboots), textOf(r.root))
	}
	var got api.RebootRequest
	body := <-reboots
	if check(t, json.Unmarshal(body, &got)); len(got.NodeIDs) != size-1 || len(body) > api.DefaultBodyLimit {
		t.Errorf("the request has %d nodes in %d bytes", len(got.NodeIDs), len(body))
	}
	if n := requests.Load(); n > 50 {
		t.Errorf("the console made %d requests", n)
	}

	const power = "/actions/power-on?list=/machines"
	if r := v.post(power, opened.form("preview", "true"), session...); !strings.Contains(textOf(r.element("dialog-blocked")), "at most 1000") {
		t.Errorf("the limit of a power request is not named: %.2000s", textOf(r.root))
	}
}

func TestSelectionSkipsNodesThatCannotBegin(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 217, dev.Config{Machines: 2, Auto: true})
	v := f.signIn(f.URL(), "alice", api.Admin)
	inService := api.StatusInService
	one, two := f.waitForStatus("SIM00001", inService), f.waitForStatus("SIM00002", inService)
	check(t, errorOf(f.admin.TransitionRegistration(t.Context(), two.ServerUUID, lifecycle.Disable)))
	for _, action := range []string{"node-patch", "node-reboot"} {
		path := "/actions/" + action + "?" + url.Values{"id": {one.ID, two.ID}}.Encode()
		text := textOf(v.get(path).root)
		if !strings.Contains(text, "1 of the 2 selected machines will be skipped") || !strings.Contains(text, "its registration is disabled") {
			t.Errorf("the dialog %s says: %s", action, text)
		}
	}
}
