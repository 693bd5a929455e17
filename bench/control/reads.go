//go:build linux

package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

const (
	baselineHosts = 100 // size of the small fleet, with which the large fleet is compared
	firstPageSize = 50
	maxReadRatio  = 3 // the goal: a read in the large fleet takes at most this many times as long as in the small
)

// consolePages has the paths of the web console's overview, and of its lists that grow with the fleet.
// It omits /plans, which runs the planner.
var consolePages = []string{
	"/", "/machines", "/disks", "/modules", "/placements", "/rollouts",
	"/boot/records", "/enrollment", "/access/keys", "/audit",
}

// A comparison holds one latency for the small fleet and one for the large.
type comparison [2]time.Duration

func (c comparison) String() string {
	ratio, mark := float64(c[1])/float64(c[0]), " "
	if ratio > maxReadRatio {
		mark = "*"
	}
	return fmt.Sprintf("%8.2f %9.2f %7.1fx%s", c[0].Seconds()*1000, c[1].Seconds()*1000, ratio, mark)
}

// compareReads prints what the status and the first page of each list cost in a small and in
// a large fleet. It alternates between the two, so that both see the same noise.
func compareReads(ctx context.Context, s settings) error {
	if err := raiseFileLimit(s.hosts); err != nil {
		return err
	}
	var both readers
	for i, hosts := range []int{min(baselineHosts, s.hosts), s.hosts} {
		c, err := startCluster(ctx, s.program, s.replicas)
		if err != nil {
			return err
		}
		defer c.close()
		f := newFleet(ctx, c, hosts)
		defer f.close()
		if err := f.prepareReads(s); err != nil {
			return err
		}
		both[i] = newReader(f)
		defer both[i].http.CloseIdleConnections()
	}
	return both[1].fleet.runPhase(phase{name: "read", do: func() error { return both.printComparison(s.samples) }})
}

// prepareReads enrolls the hosts and places a module on each.
func (f *fleet) prepareReads(s settings) error {
	fmt.Println(f.result.setup())
	connect, deploy := f.connectAll, f.deployConfig
	if s.offline {
		connect, deploy = f.connectBriefly, f.placeConfig
	}
	return f.runPhases([]phase{
		{name: "enroll", do: f.enrollAll},
		{name: "connect", do: connect},
		{name: "deploy", do: deploy},
		{name: "settle", do: func() error { return f.waitForQuiet(s.rest) }},
	})
}

// deployConfig places one module on every node, and waits until all report it.
func (f *fleet) deployConfig() error {
	if err := f.placeConfig(); err != nil {
		return err
	}
	return f.waitForHosts("has its files", func(h *simulatedHost) bool { return h.contents().baseModules > 0 })
}

// connectBriefly runs the agents only until they have sent their inventory, which the planner needs.
func (f *fleet) connectBriefly() error {
	defer stopAgents(f.hosts)
	return f.connectAll()
}

// placeConfig adds the module of configModule, and waits until the planner has placed it.
func (f *fleet) placeConfig() error {
	if err := f.setBudget(fastBudget); err != nil { // with the default budget, the rollout would postpone disconnected nodes
		return err
	}
	if err := f.addModule(configModule()); err != nil {
		return err
	}
	return f.waitUntil("the module is placed", 100*time.Millisecond, func() bool {
		page, _ := f.musterd.Admin.Placements(f.ctx, api.PlacementFilter{}) // after an error, the page is empty and the wait goes on
		return len(page.Items) > 0
	})
}

// waitForQuiet waits until the audit log has not grown for d.
func (f *fleet) waitForQuiet(d time.Duration) error {
	for head := int64(-1); ; {
		next, err := f.readAuditHead()
		if err != nil {
			return err
		}
		if next == head {
			return nil
		}
		head = next
		if err := f.wait(d); err != nil {
			return err
		}
	}
}

// A reader sends GET requests as an operator.
type reader struct {
	fleet  *fleet
	http   *http.Client
	writes int
}

func newReader(f *fleet) *reader {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(f.musterd.CA)
	return &reader{fleet: f, http: &http.Client{
		Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, ForceAttemptHTTP2: true},
		// Following a redirect would measure the sign-in page in place of the requested page.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
}

// get returns the body of a response, which must have the given status, and its latency.
func (r *reader) get(path string, status int) (body []byte, took time.Duration, err error) {
	req, err := http.NewRequestWithContext(r.fleet.ctx, http.MethodGet, r.fleet.musterd.URL()+path, nil)
	if err != nil {
		return nil, 0, err
	}
	if strings.HasPrefix(path, "/v1/") || path == "/metrics" {
		req.Header.Set("Authorization", "Bearer "+r.fleet.musterd.Token)
	} else {
		req.AddCookie(&http.Cookie{Name: "__Host-muster_session", Value: r.fleet.musterd.Token})
	}
	start := time.Now()
	resp, err := r.http.Do(req)
	if err != nil {
		return nil, 0, err
	}
	defer resp.Body.Close()
	if body, err = io.ReadAll(resp.Body); err != nil {
		return nil, 0, err
	}
	if resp.StatusCode != status {
		return nil, 0, fmt.Errorf("GET %s: %s: %.200s", path, resp.Status, body)
	}
	return body, time.Since(start), nil
}

// write makes one small change in the database. Each call sets a label on the next node in turn.
func (r *reader) write() error {
	r.writes++
	_, err := r.fleet.musterd.Admin.ChangeMachines(r.fleet.ctx, api.MachineChange{
		IDs:    []string{r.fleet.hosts[r.writes%len(r.fleet.hosts)].nodeID},
		Labels: api.LabelChange{Set: map[string]string{"write": fmt.Sprint(r.writes)}},
	})
	return err
}

// listRequests returns the URLs to measure, including their query, by path. It takes the API's list
// operations from the OpenAPI document, so that a newly added list is measured too.
func (r *reader) listRequests() (map[string]string, error) {
	body, _, err := r.get("/openapi.json", http.StatusOK)
	if err != nil {
		return nil, err
	}
	type parameter struct{ Name string }
	var document struct {
		Paths map[string]struct {
			Get struct {
				OperationID string
				Parameters  []parameter
			}
		}
	}
	if err := json.Unmarshal(body, &document); err != nil {
		return nil, fmt.Errorf("cannot decode the OpenAPI document: %w", err)
	}
	requests := map[string]string{"/v1/status": "/v1/status", "/metrics": "/metrics"}
	for path, p := range document.Paths {
		if !strings.HasPrefix(p.Get.OperationID, "list-") || strings.Contains(path, "{") {
			continue
		}
		requests[path] = path
		if slices.Contains(p.Get.Parameters, parameter{"limit"}) {
			requests[path] = fmt.Sprintf("%s?limit=%d", path, firstPageSize)
		}
	}
	for _, path := range consolePages {
		if _, _, err := r.get(path, http.StatusOK); err != nil {
			fmt.Printf("not measured: %.80v\n", err)
			continue
		}
		requests[path] = path
	}
	return requests, nil
}

// readers holds the small fleet's reader and then the large fleet's reader.
type readers [2]*reader

// median returns the median latency of a GET request in each fleet. The response must have the given
// status. If afterWrite is set, each request follows a change to a label.
func (both readers) median(path string, status, samples int, afterWrite bool) (c comparison, err error) {
	var all [2][]time.Duration
	for range samples {
		for i, r := range both {
			if afterWrite {
				if err := r.write(); err != nil {
					return c, err
				}
			}
			_, took, err := r.get(path, status)
			if err != nil {
				return c, err
			}
			all[i] = append(all[i], took)
		}
	}
	for i := range all {
		slices.Sort(all[i])
		c[i] = all[i][samples/2]
	}
	return c, nil
}

func (both readers) printComparison(samples int) error {
	firstBuild, err := both.median("/v1/status", http.StatusOK, 1, false)
	if err != nil {
		return err
	}
	requests, err := both[0].listRequests()
	if err != nil {
		return err
	}
	// All idle requests come first, because the planner keeps working for a while after a write.
	paths, idle := slices.Sorted(maps.Keys(requests)), map[string]comparison{}
	for _, path := range paths {
		if idle[path], err = both.median(requests[path], http.StatusOK, samples, false); err != nil {
			return err
		}
	}
	fmt.Printf("median latency in ms with %d and %d nodes; * marks a ratio above %d\n",
		len(both[0].fleet.hosts), len(both[1].fleet.hosts), maxReadRatio)
	fmt.Printf("%-24s %-28s %s\n", "", "idle", "after a write")
	for _, path := range paths {
		afterWrite, err := both.median(requests[path], http.StatusOK, samples, true)
		if err != nil {
			return err
		}
		fmt.Printf("%-24s %s %s\n", path, idle[path], afterWrite)
	}
	// Measure a rebuild of musterd's status cache by asking for an unknown machine after a write.
	// musterd rebuilds that cache before it answers that a machine does not exist.
	rebuild, err := both.median("/v1/machine-views/unknown", http.StatusNotFound, min(samples, 3), true)
	if err != nil {
		return err
	}
	fmt.Printf("%-24s %s\n%-24s %s\n", "status cache, first build", firstBuild, "status cache, rebuild", rebuild)
	return nil
}
