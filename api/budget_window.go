package api

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// MaxMaintenanceWindows is the most windows that a Budget may have.
const MaxMaintenanceWindows = 16

// weekdays holds the names of the days in the order of time.Weekday.
var weekdays = []string{"sun", "mon", "tue", "wed", "thu", "fri", "sat"}

const clockLayout = "15:04"

// A MaintenanceWindow is a weekly period in which a rollout may begin to reboot or patch a node.
type MaintenanceWindow struct {
	// Weekdays lists the days on which the window opens, each as mon, tue, wed, thu, fri, sat or
	// sun.
	Weekdays []string `json:"weekdays"`
	// Start is the time of day in TimeZone at which the window opens, such as 02:00.
	Start string `json:"start"`
	// LengthSeconds is how long the window stays open, from a minute to a week. It is elapsed time,
	// so a change to daylight saving time never shortens a window.
	LengthSeconds int `json:"length_seconds"`
	// TimeZone is a name from the IANA database, such as Europe/Berlin or UTC.
	TimeZone string `json:"time_zone"`
}

// MaintenanceWindows is a list of windows, which may overlap.
type MaintenanceWindows []MaintenanceWindow

// ParseMaintenanceWindows parses windows such as "sat,sun 02:00 4h Europe/Berlin", separated by
// semicolons. Days may be ranges, such as mon-fri. It does not check that the time zones exist.
func ParseMaintenanceWindows(s string) (MaintenanceWindows, error) {
	all := MaintenanceWindows{}
	for text := range strings.FieldsFuncSeq(s, func(r rune) bool { return r == ';' }) {
		w, err := parseMaintenanceWindow(text)
		if err != nil {
			return nil, err
		}
		all = append(all, w)
	}
	return all, nil
}

// String returns the form that ParseMaintenanceWindows accepts.
func (all MaintenanceWindows) String() string {
	texts := make([]string, len(all))
	for i, w := range all {
		// Shorten 4h0m0s to 4h, and 1h30m0s to 1h30m.
		length := strings.NewReplacer("h0m0s", "h", "m0s", "m").Replace(w.Length().String())
		texts[i] = fmt.Sprintf("%s %s %s %s", strings.Join(w.Weekdays, ","), w.Start, length, w.TimeZone)
	}
	return strings.Join(texts, "; ")
}

func parseMaintenanceWindow(s string) (w MaintenanceWindow, err error) {
	words := strings.Fields(s)
	if len(words) != 4 {
		return w, fmt.Errorf(`%.80q must have days, a start, a length and a time zone, such as "sat,sun 02:00 4h Europe/Berlin"`, s)
	}
	length, err := ParseDuration(words[2])
	if err != nil {
		return w, fmt.Errorf("%.20q is not a length; use one such as 4h or 90m", words[2])
	}
	w = MaintenanceWindow{Start: words[1], LengthSeconds: int(length / time.Second), TimeZone: words[3]}
	for days := range strings.SplitSeq(strings.ToLower(words[0]), ",") {
		first, last, _ := strings.Cut(days, "-")
		from, to := slices.Index(weekdays, first), slices.Index(weekdays, last)
		if from < 0 || to < 0 {
			// This is no range. It is a single day, or a mistake that Validate reports below.
			w.Weekdays = append(w.Weekdays, days)
			continue
		}
		dayCount := (to-from+7)%7 + 1 // a range such as fri-mon wraps around the end of the week
		for i := range dayCount {
			w.Weekdays = append(w.Weekdays, weekdays[(from+i)%7])
		}
	}
	return w, w.Validate()
}

// Length returns how long the window stays open.
func (w MaintenanceWindow) Length() time.Duration {
	return time.Duration(w.LengthSeconds) * time.Second
}

// Validate checks everything but the existence of the time zone.
func (w MaintenanceWindow) Validate() error {
	if len(w.Weekdays) == 0 {
		return errors.New("a window needs at least one day")
	}
	for i, day := range w.Weekdays {
		if !slices.Contains(weekdays, day) {
			return fmt.Errorf("%.20q is not a day; use mon, tue, wed, thu, fri, sat or sun", day)
		}
		if slices.Contains(w.Weekdays[:i], day) {
			return fmt.Errorf("the day %s is given twice", day)
		}
	}
	if _, err := time.Parse(clockLayout, w.Start); err != nil {
		return fmt.Errorf("%.20q is not a start; use one from 00:00 to 23:59", w.Start)
	}
	if w.LengthSeconds < 60 || w.LengthSeconds > 7*24*3600 || w.LengthSeconds%60 != 0 {
		return errors.New("the length must be whole minutes, from 1m to 168h")
	}
	// "Local" is refused because the replicas of musterd may run in different time zones.
	if w.TimeZone == "" || w.TimeZone == "Local" {
		return errors.New("name the time zone, such as Europe/Berlin or UTC")
	}
	return nil
}

// Openings returns the last time at or before now when the window opened, and the next time when it
// opens. w must be valid, and zone must be the location that w.TimeZone names. If a daylight saving
// change skips or repeats the start time, the window still opens exactly once on that day.
func (w MaintenanceWindow) Openings(zone *time.Location, now time.Time) (last, next time.Time) {
	start, _ := time.Parse(clockLayout, w.Start) // cannot fail, because w is valid
	year, month, today := now.In(zone).Date()
	// The window opens at least weekly, so search from a week ago to just over a week ahead.
	// time.Date converts a day outside the month to a day of the neighboring month.
	for day := today - 7; day <= today+8 && next.IsZero(); day++ {
		weekday := time.Date(year, month, day, 0, 0, 0, 0, time.UTC).Weekday()
		if !slices.Contains(w.Weekdays, weekdays[weekday]) {
			continue
		}
		at := time.Date(year, month, day, start.Hour(), start.Minute(), 0, 0, zone)
		// If daylight saving skips the start time in a zone west of UTC, time.Date returns a time
		// before the skipped hour, which would open the window too early. To get the time after the
		// skipped hour, convert the start time to UTC with the offset from before the change.
		_, offset := at.Zone()
		if later := time.Date(year, month, day, start.Hour(), start.Minute(), -offset, 0, time.UTC); later.After(at) {
			at = later.In(zone)
		}
		if at.After(now) {
			next = at
		} else {
			last = at
		}
	}
	return last, next
}

// A WindowStatus is the state of a budget's maintenance windows. It is zero if there are none.
type WindowStatus struct {
	// Closed is set while no window is open.
	Closed bool `json:"closed,omitempty"`
	// OpenedAt is when a window last opened, and OpensAt is when the next window opens.
	OpenedAt time.Time `json:"opened_at,omitzero"`
	OpensAt  time.Time `json:"opens_at,omitzero"`
	// ClosesAt is when the last of the currently open windows closes. Another window may have
	// opened by then.
	ClosesAt time.Time `json:"closes_at,omitzero"`
}

// String returns "open", or "closed until" and the next opening in the time zone of that window.
func (s WindowStatus) String() string {
	if !s.Closed {
		return "open"
	}
	return "closed until " + s.OpensAt.Format(windowLayout)
}
