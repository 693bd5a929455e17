//go:build linux

package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/bench/measure"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/sys/ctxtime"
)

// maxApprovals is the number of approvals that the operator has in progress at once.
const maxApprovals = 8

// measureHall boots the given number of machines together, twice: first as unknown machines, and then
// as nodes while musterd is down. It prints a row of results for each of these two boot storms.
func measureHall(ctx context.Context, set settings, size int) ([]result, error) {
	s, err := newSite(ctx, set, size)
	if err != nil {
		return nil, err
	}
	defer s.close()
	var results []result
	for _, storm := range []func(context.Context) (result, error){s.bootUnknown, s.bootWithoutControlPlane} {
		r, err := storm(ctx)
		fmt.Println(r)
		if err != nil {
			return nil, errors.Join(err, r.check())
		}
		results = append(results, r)
	}
	return results, nil
}

// bootUnknown runs the first storm. It boots machines that musterd does not know, approves their
// setups, and ends when all of them are nodes whose agents poll.
func (s *site) bootUnknown(ctx context.Context) (result, error) {
	approving, stop := context.WithCancel(ctx)
	failures := make(chan []error)
	go func() { failures <- s.approveAll(approving) }()
	r, err := s.powerOn(ctx, "unknown", dev.Polling, s.installsEnded)
	stop()
	r.failures = append(r.failures, <-failures...)
	if err != nil {
		return r, err
	}
	nodes, err := api.All(ctx, s.control.Admin.Nodes, api.NodeFilter{State: api.NodeInService})
	r.finished = min(r.finished, len(nodes))
	return r, err
}

// installsEnded reports whether the booter has learned from musterd that every machine's setup is
// over. The booter then deletes the machine's entry from its journal, and logs the step "gone".
func (s *site) installsEnded() (bool, error) {
	log, err := os.ReadFile(s.path("booter.log"))
	return bytes.Count(log, []byte(" step=gone ")) >= s.size, err
}

// bootWithoutControlPlane runs the second storm. It simulates a power loss after which the booter and
// the nodes start again, while musterd stays down.
func (s *site) bootWithoutControlPlane(ctx context.Context) (result, error) {
	if err := s.control.Kill(); err != nil {
		return result{}, err
	}
	s.hall.PowerOff()
	s.stopBooter(syscall.SIGTERM)
	if err := s.startBooter(ctx); err != nil {
		return result{}, err
	}
	return s.powerOn(ctx, "enrolled, musterd down", dev.BootedAsNode, func() (bool, error) { return true, nil })
}

// powerOn starts the machines, and measures the CPU time of musterd and the booter until every machine
// has reached the given milestone and the callback reports that both servers have finished their work.
func (s *site) powerOn(ctx context.Context, name string, goal dev.Milestone, settled func() (bool, error)) (result, error) {
	control, booter := s.control.Pid(), s.booterCmd.Process.Pid
	controlBefore, booterBefore := measure.CPU(control), measure.CPU(booter)
	began := time.Now()
	s.hall.PowerOn(ctx, s.window)
	err := s.await(ctx, "all machines", func() (bool, error) { return len(s.hall.Reached(goal)) == s.size, nil })
	if err == nil {
		err = s.await(ctx, "the servers to settle", settled)
	}
	// The result is also returned after an error, because it shows how far the machines got.
	return result{
		name:       name,
		machines:   s.size,
		finished:   len(s.hall.Reached(goal)),
		offers:     s.hall.Reached(dev.Offered),
		failures:   s.hall.Failures(),
		elapsed:    time.Since(began),
		controlCPU: measure.CPU(control) - controlBefore,
		booterCPU:  measure.CPU(booter) - booterBefore,
	}, err
}

// approveAll approves each machine whose disk survey appears in the audit log, until ctx is
// done. It returns the errors of the API calls that failed.
func (s *site) approveAll(ctx context.Context) (failures []error) {
	var mu sync.Mutex
	record := func(err error) {
		mu.Lock()
		defer mu.Unlock()
		if err != nil && ctx.Err() == nil {
			failures = append(failures, err)
		}
	}
	var work sync.WaitGroup
	slots := make(chan struct{}, maxApprovals)
	filter := api.AuditFilter{Kind: "registration.survey", Wait: 25 * time.Second}
	for ctxtime.Sleep(ctx, 200*time.Millisecond) == nil {
		page, err := s.control.Admin.Audit(ctx, filter)
		record(err)
		for _, e := range page.Items {
			filter.Paging = api.AfterSeq(e.Seq)
			slots <- struct{}{}
			work.Go(func() {
				record(s.approve(ctx, strings.TrimPrefix(e.Subject, "registration/"), fmt.Sprint("storm-", e.Seq)))
				<-slots
			})
		}
		filter.After = cmp.Or(page.Next, filter.After) // even an empty page can move the cursor forward
	}
	work.Wait()
	return failures
}

func (s *site) approve(ctx context.Context, uuid, hostname string) error {
	request := api.SetupRequest{Hostname: hostname}
	plan, err := s.control.Admin.PlanSetup(ctx, uuid, request)
	if err != nil {
		return fmt.Errorf("approving %s: %w", uuid, err)
	}
	approval := api.SetupApproval{SetupRequest: request, Plan: plan.Digest, Confirm: plan.Serial}
	if _, err := s.control.Admin.ApproveSetup(ctx, uuid, approval); err != nil {
		return fmt.Errorf("approving %s: %w", uuid, err)
	}
	return nil
}
