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
	"muster.internal/bench/plane"
)

const (
	baselineHosts = 100 // the fleet that reads are compared with
	firstPageSize = 50
	maxReadRatio  = 3 // the goal
)

// consolePages lists the console's overview and its lists that grow with the fleet.
var consolePages = []string{"/", "/machines", "/disks", "/modules", "/placements", "/rollouts", "/plans", "/boot/records", "/enrollment", "/access/keys", "/audit"}

// A readCost is the median latency of a request.
type readCost struct{ idle, afterWrite time.Duration }

// readCosts holds the measurements of one fleet.
type readCosts struct {
	byPath map[string]readCost
	// firstBuild is the latency of the first status request, and rebuild that of a request
	// that has to wait for the status cache after a write.
	firstBuild, rebuild time.Duration
}

// compareReads prints what the status and the first page of each list cost in a small and in
// a large fleet.
func compareReads(ctx context.Context, s settings) error {
	if err := raiseFileLimit(3 * uint64(s.hosts) / 2); err != nil {
		return err
	}
	sizes := [2]int{min(baselineHosts, s.hosts), s.hosts}
	var costs [2]readCosts
	for i, hosts := range sizes {
		var err error
		if costs[i], err = measureFleet(ctx, s, hosts); err != nil {
			return fmt.Errorf("%d hosts: %w", hosts, err)
		}
	}
	small, large := costs[0], costs[1]
	fmt.Printf("\nmedian latency in ms with %d and %d nodes; * marks a ratio above %d\n", sizes[0], sizes[1], maxReadRatio)
	fmt.Printf("%-28s %-26s %s\n", "", "idle", "after a write")
	for _, path := range slices.Sorted(maps.Keys(small.byPath)) {
		a, b := small.byPath[path], large.byPath[path]
		fmt.Printf("%-28s %s %s\n", path, formatRatio(a.idle, b.idle), formatRatio(a.afterWrite, b.afterWrite))
	}
	fmt.Printf("building the status cache: first %v and %v, again %v and %v\n", small.firstBuild.Round(time.Millisecond), large.firstBuild.Round(time.Millisecond),
		small.rebuild.Round(time.Millisecond), large.rebuild.Round(time.Millisecond))
	return nil
}

func formatRatio(small, large time.Duration) string {
	ratio, mark := float64(large)/float64(small), " "
	if ratio > maxReadRatio {
		mark = "*"
	}
	return fmt.Sprintf("%7.2f %8.2f %7.1fx%s", small.Seconds()*1000, large.Seconds()*1000, ratio, mark)
}

// measureFleet measures the reads of a new fleet that has a module on every node.
func measureFleet(ctx context.Context, s settings, hosts int) (costs readCosts, err error) {
	m, err := plane.Start(ctx, s.program)
	if err != nil {
		return costs, err
	}
	defer m.Close()
	f := newFleet(ctx, m, hosts)
	defer f.close()
	r := newReader(f, s.samples)
	defer r.http.CloseIdleConnections()
	fmt.Printf("%d hosts on one musterd, embedded store\n", hosts)
	err = f.runPhases([]phase{
		{"enroll", f.enrollAll},
		{"connect all", f.connectAll},
		{"deploy module", func() error { return f.deployVersion(1) }},
		{"idle", func() error { return f.wait(s.rest) }},
		{"read", func() (err error) { costs, err = r.measure(); return err }},
	})
	return costs, err
}

// A reader sends GET requests as an operator.
type reader struct {
	f       *fleet
	http    *http.Client
	samples int
	writes  int
}

func newReader(f *fleet, samples int) *reader {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(f.m.CA)
	return &reader{f: f, samples: samples, http: &http.Client{
		Transport:     &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, ForceAttemptHTTP2: true},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }, // do not measure the sign-in page
	}}
}

// get returns the body of a response, which must have the given status, and its latency.
func (r *reader) get(path string, status int) (body []byte, took time.Duration, err error) {
	req, err := http.NewRequestWithContext(r.f.ctx, http.MethodGet, r.f.m.URL()+path, nil)
	if err != nil {
		return nil, 0, err
	}
	if strings.HasPrefix(path, "/v1/") || path == "/metrics" {
		req.Header.Set("Authorization", "Bearer "+r.f.m.Token)
	} else {
		req.AddCookie(&http.Cookie{Name: "__Host-muster_session", Value: r.f.m.Token})
	}
	start := time.Now()
	resp, err := r.http.Do(req)
	if err != nil {
		return nil, 0, err
	}
	defer resp.Body.Close()
	if body, err = io.ReadAll(resp.Body); err == nil && resp.StatusCode != status {
		err = fmt.Errorf("GET %s: %s: %.200s", path, resp.Status, body)
	}
	return body, time.Since(start), err
}

// write changes a label of another node each time.
func (r *reader) write() error {
	r.writes++
	_, err := r.f.m.Admin.LabelNode(r.f.ctx, r.f.hosts[r.writes%len(r.f.hosts)].nodeID, api.LabelChange{Set: map[string]string{"write": fmt.Sprint(r.writes)}})
	return err
}

// median returns the median latency of a request, each time after calling before.
func (r *reader) median(path string, status, samples int, before func() error) (time.Duration, error) {
	all := make([]time.Duration, samples)
	for i := range all {
		err := before()
		if err == nil {
			_, all[i], err = r.get(path, status)
		}
		if err != nil {
			return 0, err
		}
	}
	slices.Sort(all)
	return all[samples/2], nil
}

// listRequests returns the requests to measure, by path. It takes the lists from the OpenAPI
// document, so that a new one is measured too.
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
		if requests[path] = path; slices.Contains(p.Get.Parameters, parameter{"limit"}) {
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

func (r *reader) measure() (costs readCosts, err error) {
	if _, costs.firstBuild, err = r.get("/v1/status", http.StatusOK); err != nil {
		return costs, err
	}
	requests, err := r.listRequests()
	if err != nil {
		return costs, err
	}
	// All idle requests come first, because the planner keeps working for a while after a write.
	costs.byPath = map[string]readCost{}
	for path, request := range requests {
		var c readCost
		if c.idle, err = r.median(request, http.StatusOK, r.samples, func() error { return nil }); err != nil {
			return costs, err
		}
		costs.byPath[path] = c
	}
	for path, request := range requests {
		c := costs.byPath[path]
		if c.afterWrite, err = r.median(request, http.StatusOK, r.samples, r.write); err != nil {
			return costs, err
		}
		costs.byPath[path] = c
	}
	// musterd rebuilds the cache before it answers that a machine does not exist.
	costs.rebuild, err = r.median("/v1/machine-views/unknown", http.StatusNotFound, min(r.samples, 5), r.write)
	return costs, err
}
