package controlplane_test

import (
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
)

func (w *worker) Moment() agent.Moment {
	return agent.Moment{Wall: time.Now(), Boot: "b", Up: speedup * time.Since(w.f.began)}
}

func (w *worker) Rand() float64 { return 0.5 }

func (w *worker) Log(string) {}

func (w *worker) Load() (agent.PersistedState, error) { return w.held, nil }

func (w *worker) Save(held agent.PersistedState) error {
	w.f.mu.Lock()
	defer w.f.mu.Unlock()
	w.held, w.cutOff = held, held.CutOff
	return nil
}

func (w *worker) LedgerLost() (bool, error) { return false, nil }

func (w *worker) DeleteIdentity() error { return nil }

func (w *worker) Node() string { return w.identity.NodeID() }

func (w *worker) IsPackageManagerRunning() bool { return false }

func (w *worker) Reboot() error { return errors.New("test workers cannot reboot") }

func (w *worker) Recover() ([]resource.Line, error) { return nil, nil }

func (w *worker) MarkProven() error { return nil }

func (w *worker) Updated() bool { return false }

func (w *worker) CheckCredential() error { return nil }

func (w *worker) PowerOff() error { return errors.New("test workers cannot power off") }

// ConfirmStopped fails, so that tests decide which evidence a fence gets.
func (w *worker) ConfirmStopped() (api.StopReceipt, error) {
	return api.StopReceipt{}, errors.New("test workers do not confirm")
}

func (w *worker) Expunged(tombstone string) bool {
	return credential.VerifyTombstone(w.f.ca, w.key, tombstone)
}

func (w *worker) Pause(d time.Duration) error {
	select {
	case <-time.After(d / speedup):
		return nil
	case <-w.ctx.Done():
		return w.ctx.Err()
	}
}

// Apply simulates applying a declaration and reports as a real agent does.
func (w *worker) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	time.Sleep(rand.N(100 * time.Millisecond)) // applying takes time
	if slow := w.slow.Load(); slow != nil {
		select {
		case <-*slow:
		case <-w.ctx.Done():
		}
	}
	w.f.mu.Lock()
	defer w.f.mu.Unlock()
	now := time.Now()
	r := resource.Report{Generation: d.Generation, Trigger: trigger, Started: now, Version: api.Build}
	declared := map[resource.Ref]bool{}
	for i := range d.Resources {
		declared[d.Resources[i].Ref()] = true
	}
	for _, ref := range slices.Sorted(maps.Keys(w.owned)) {
		if declared[ref] {
			continue
		}
		if reason := w.stuck[ref]; reason != "" {
			r.Lines = append(r.Lines, resource.Line{Ref: ref, Outcome: resource.OutcomeFailed, Reason: reason})
			continue
		}
		delete(w.owned, ref)
		r.Lines = append(r.Lines, resource.Line{Ref: ref, Outcome: resource.OutcomeChanged, Action: "removed"})
	}
	w.f.check()
	for i := range d.Resources {
		ref := d.Resources[i].Ref()
		l := resource.Line{Ref: ref, Outcome: resource.OutcomeOK}
		if reason := w.wrong[ref]; reason != "" {
			l.Outcome, l.Reason = resource.OutcomeFailed, reason
		} else if _, has := w.owned[ref]; !has {
			w.owned[ref] = resource.Owned{Ref: ref, Origin: resource.OriginCreated, Since: now, Generation: d.Generation}
			l.Outcome, l.Action = resource.OutcomeChanged, "created"
		}
		r.Lines = append(r.Lines, l)
	}
	w.f.check()
	w.mirrored = false
	var outcomes []resource.Outcome
	for _, l := range r.Lines {
		outcomes = append(outcomes, l.Outcome)
	}
	r.Finished, r.Outcome = time.Now(), resource.Worst(outcomes...)
	return r, nil
}

// dial returns a client for a running control plane. After a failure the worker moves
// on to the next one.
func (w *worker) dial(pair *client.Trust, key string) (*client.Client, error) {
	urls := w.f.urls()
	if len(urls) == 0 {
		return nil, errors.New("no control plane is running")
	}
	trust := client.Trust{CA: w.f.ca}
	if pair != nil {
		trust = *pair
	}
	return client.New(urls[(w.n+w.turn)%len(urls)], key, trust)
}

func (w *worker) Certify(anew, _ bool) (err error) {
	if w.link != nil && !anew {
		return nil
	}
	if w.identity, err = credential.NewIdentity(); err != nil {
		return err
	}
	var q api.CertificateRequest
	if q.CSR, err = w.identity.Request(); err != nil {
		return err
	}
	byKey, err := w.dial(nil, w.key)
	if err != nil {
		return err
	}
	defer byKey.Close()
	c, err := byKey.LinkCertificate(w.ctx, q)
	if err != nil {
		w.turn++
		return err
	}
	block, _ := pem.Decode([]byte(c.Certificate))
	if w.identity, err = w.identity.With(block.Bytes); err != nil {
		return err
	}
	return w.connect()
}

func (w *worker) connect() (err error) {
	if w.link != nil {
		w.link.Close()
	}
	w.link, err = w.dial(&client.Trust{CA: w.f.ca, Pair: w.identity.TLS()}, "")
	return err
}

// failOver returns err, first switching to another control plane if this one is
// unavailable.
func (w *worker) failOver(err error) error {
	var p *api.Problem
	if err != nil && (!errors.As(err, &p) || p.Code == api.CodeUnavailable) && w.ctx.Err() == nil {
		w.turn++
		if e := w.connect(); e != nil {
			return e
		}
	}
	return err
}

func (w *worker) Describe() error {
	if w.described {
		return nil
	}
	byKey, err := w.dial(nil, w.key)
	if err != nil {
		return err
	}
	defer byKey.Close()
	if _, err := byKey.Refresh(w.ctx, api.RefreshRequest{Sysinfo: w.facts().Sysinfo(), Disks: w.disks, Version: api.Build}); err != nil {
		return w.failOver(err)
	}
	profile, _ := json.Marshal(inventory.Profile{Arch: "amd64", OS: "debian", Firmware: "uefi", ServiceManager: "systemd", PackageManager: "apt"})
	err = w.link.LinkProfile(w.ctx, api.Profile{Profile: profile, Facts: map[string]string{"address": fmt.Sprintf("10.0.0.%d", w.n)}})
	w.described = err == nil
	return w.failOver(err)
}

func (w *worker) Mirror() error {
	if w.mirrored {
		return nil
	}
	w.f.mu.Lock()
	all := slices.SortedFunc(maps.Values(w.owned), func(a, b resource.Owned) int { return strings.Compare(string(a.Ref), string(b.Ref)) })
	w.f.mu.Unlock()
	err := w.link.SetLinkOwned(w.ctx, all)
	w.mirrored = err == nil
	return w.failOver(err)
}

func (w *worker) Probe() {}

func (w *worker) Health() error { return nil }

func (w *worker) TakeTrigger() string { return "" }

func (w *worker) Report(r resource.Report) error { return w.failOver(w.link.LinkReport(w.ctx, r)) }

func (w *worker) SharedCopy(string) api.SharedVersion { return api.SharedVersion{} }

func (w *worker) UpdateShared(api.SharedUpdate) error {
	return errors.New("test workers use no shared sets")
}

func (w *worker) ApplyShared(*resource.Declaration, string) error { return nil }

func (w *worker) Next(p api.LinkPoll) (api.LinkResponse, error) {
	p.Version, p.Capability, p.BootID = api.Build, api.Capability, "b"
	a, err := w.link.LinkNext(w.ctx, p)
	if err == nil && (a.Declaration != nil || len(a.Commands) > 0) {
		w.updates.Add(1)
	}
	return a, w.failOver(err)
}
