package registration

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	getWindowQuery = db.Define("windows/get", `
SELECT opened_by, opened_at, closes_at, slots AS count, used, ended, ended_at
FROM windows
WHERE kind = $1`)
	setWindowQuery = db.Define("windows/set", `
INSERT INTO windows (kind, opened_by, opened_at, closes_at, slots, used, ended, ended_at, seq)
VALUES ($1, $2, $3, $4, $5, 0, '', NULL, $6)
ON CONFLICT (kind) DO UPDATE SET opened_by = excluded.opened_by, opened_at = excluded.opened_at,
 closes_at = excluded.closes_at, slots = excluded.slots, used = 0, ended = '', ended_at = NULL, seq = excluded.seq`)
	// The WHERE condition, not an earlier read, guarantees that the enrollment window
	// can admit another machine.
	useWindowSlotQuery = db.Define("windows/take", `
UPDATE windows SET used = used + 1, seq = $3
WHERE kind = $1 AND ended = '' AND closes_at > $2 AND (slots IS NULL OR used < slots)`)
	markWindowEndedQuery = db.Define("windows/end", `
UPDATE windows SET ended = $2, ended_at = $3, seq = $4 WHERE kind = $1 AND ended = ''`)
	ExpiredWindowsQuery = db.Define("expiry/windows", `SELECT kind FROM windows WHERE ended = '' AND closes_at <= $1 ORDER BY kind`)
)

// maxWindowSeconds is the maximum duration of an enrollment window, in seconds.
const maxWindowSeconds = int(api.MaxWindowDuration / time.Second)

// WindowSubject returns the audit subject of a kind of window.
func WindowSubject(k api.WindowKind) string { return "window/" + string(k) }

// findWindow returns an enrollment window's state at the given time. A window past its closing
// time is closed, even if the expiry loop has not processed it yet.
func findWindow(from db.Querier, k api.WindowKind, now time.Time) (api.Window, error) {
	w := api.Window{Kind: k}
	found, err := from.Get(getWindowQuery, []any{string(k)}, db.Fields(&w))
	if err != nil {
		return w, err
	}
	if !found {
		return w, nil
	}
	w.Duration = int(w.ClosesAt.Sub(*w.OpenedAt) / time.Second)
	if w.Count != nil {
		w.Remaining = new(*w.Count - w.Used)
	}
	if w.Ended == "" && !now.Before(*w.ClosesAt) {
		w.Ended, w.EndedAt = api.WindowExpired, w.ClosesAt
	}
	w.Open = w.Ended == ""
	return w, nil
}

func checkWindowKind(k api.WindowKind) error {
	if !slices.Contains(api.WindowKinds, k) {
		return api.Problemf(api.CodeNotFound, "there is no enrollment window %q; the windows are %s", k, api.JoinList(api.WindowKinds))
	}
	return nil
}

// Window returns the current state of an enrollment window.
func (s *Service) Window(ctx context.Context, k api.WindowKind) (w api.Window, err error) {
	now := s.Now()
	if err := checkWindowKind(k); err != nil {
		return w, err
	}
	return db.Load(ctx, s.Read, "reading a window", func(r *db.ReadTx) (api.Window, error) {
		return findWindow(r, k, now)
	})
}

// OpenWindow opens an enrollment window, replacing any open window of that kind. The
// duration is capped at one day.
func (op Operations) OpenWindow(ctx context.Context, k api.WindowKind, n api.OpenWindowRequest) (api.Window, error) {
	var w api.Window
	if err := checkWindowKind(k); err != nil {
		return w, err
	}
	if n.Duration < 1 {
		return w, api.Invalid("duration_seconds", "an enrollment window must be open for 1 to %d seconds", maxWindowSeconds)
	}
	if n.Count != nil && (*n.Count < 1 || *n.Count > api.MaxWindowCount) {
		return w, api.Invalid("count", "an enrollment window must admit 1 to %d machines; omit count to limit it by time only",
			api.MaxWindowCount)
	}
	seconds := min(n.Duration, maxWindowSeconds)
	err := op.Write(ctx, "opening a window", op.Now(), op.by, func(t *store.Tx) error {
		if err := auth.CheckSession(t); err != nil {
			return err
		}
		if err := checkWindowUsable(t, k); err != nil {
			return err
		}
		old, err := findWindow(t, k, t.Now)
		if err != nil {
			return err
		}
		closes := t.Now.Add(time.Duration(seconds) * time.Second)
		d := db.Detail{"duration_seconds": seconds, "closes_at": closes, "count": n.Count}
		if seconds < n.Duration {
			d["asked_for_seconds"] = n.Duration
		}
		if old.Open {
			d["replaces"] = db.Detail{"opened_by": old.OpenedBy, "closes_at": old.ClosesAt, "taken": old.Used, "remaining": old.Remaining}
		}
		seq, err := t.Audit("open_window", WindowSubject(k), d)
		if err != nil {
			return err
		}
		var slots any // NULL if only time limits the window
		if n.Count != nil {
			slots = int64(*n.Count)
		}
		if _, err := t.Exec(setWindowQuery, string(k), op.by.String(), t.Now, closes, slots, seq); err != nil {
			return err
		}
		w, err = findWindow(t, k, t.Now)
		return err
	})
	w.Clamped = seconds < n.Duration
	return w, err
}

// checkWindowUsable refuses to open the auto-approve window while the boot policy asks for a burn-in. That
// window approves machines that run their own operating system, and such a machine cannot be told to run
// a burn-in before it is approved.
func checkWindowUsable(from db.Querier, k api.WindowKind) error {
	p, err := store.FindBootPolicy(from)
	if err != nil {
		return err
	}
	if k == api.AutoApproveWindow && p.BurnInSeconds > 0 {
		return api.Problemf(api.CodeConflict, "cannot open the auto-approve window: the boot policy asks for a burn-in, "+
			"which a machine that registers itself cannot have before its approval; "+
			"approve its code, give it a token, or run muster boot policy set --burn-in 0")
	}
	return nil
}

// CloseWindow closes an enrollment window. It does nothing if the window is not open.
func (op Operations) CloseWindow(ctx context.Context, k api.WindowKind) error {
	if err := checkWindowKind(k); err != nil {
		return err
	}
	return op.Write(ctx, "closing a window", op.Now(), op.by, func(t *store.Tx) error {
		w, err := findWindow(t, k, t.Now)
		if err != nil {
			return err
		}
		if !w.Open {
			return nil
		}
		return endWindow(t, w, api.WindowClosed, "close_window")
	})
}

// FindOpenWindows is a store.AccessFinder for enrollment windows.
func FindOpenWindows(from db.Querier, now time.Time, creator string) (all []store.Access, _ error) {
	for _, k := range api.WindowKinds {
		w, err := findWindow(from, k, now)
		if err != nil {
			return nil, err
		}
		if w.Open && w.OpenedBy == creator {
			all = append(all, store.Access{
				CreatedAccess: api.CreatedAccess{Subject: WindowSubject(k), Description: "open to new machines"},
				Revoke:        func(t *store.Tx) error { return endWindow(t, w, api.WindowClosed, "close_window") },
			})
		}
	}
	return all, nil
}

// endWindow records how an enrollment window ended, and writes an audit entry with the given action.
func endWindow(t *store.Tx, w api.Window, how api.WindowEnded, action string) error {
	seq, err := t.Audit(action, WindowSubject(w.Kind), db.Detail{
		"opened_by": w.OpenedBy, "closes_at": w.ClosesAt, "taken": w.Used, "remaining": w.Remaining,
	})
	if err != nil {
		return err
	}
	at := t.Now
	if how == api.WindowExpired {
		at = *w.ClosesAt
	}
	return t.UpdateOne(markWindowEndedQuery, string(w.Kind), string(how), at, seq)
}

// ExpireWindow records that an enrollment window has expired. This is only for the
// audit log, since every use of a window checks the time.
func ExpireWindow(t *store.Tx, kind string) (bool, error) {
	w, err := findWindow(t, api.WindowKind(kind), t.Now)
	if err != nil {
		return false, err
	}
	if w.Ended != api.WindowExpired {
		return false, nil
	}
	return true, endWindow(t, w, api.WindowExpired, "expire_window")
}

// takeSlot counts a machine against an enrollment window's limit, in the transaction
// that admits it. Reaching the limit ends the window.
func takeSlot(t *store.Tx, w api.Window, uuid string) error {
	w.Used++
	d := db.Detail{"server_uuid": uuid, "opened_by": w.OpenedBy, "taken": w.Used}
	isLastSlot := w.Remaining != nil && *w.Remaining == 1
	if w.Remaining != nil {
		left := *w.Remaining - 1
		w.Remaining = &left
		d["remaining"] = left
	}
	seq, err := t.Audit("take_slot", WindowSubject(w.Kind), d)
	if err != nil {
		return err
	}
	if err := t.UpdateOne(useWindowSlotQuery, string(w.Kind), t.Now, seq); err != nil {
		return err
	}
	if !isLastSlot {
		return nil
	}
	return endWindow(t, w, api.WindowUsedUp, "use_up_window")
}
