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

// A MaintenanceWindow is a weekly period in which nodes may begin their turn in a rollout.
type MaintenanceWindow struct {
	// Weekdays lists the days on which it opens, from mon to sun.
	Weekdays []string `json:"weekdays"`
	// Start is the local time at which it opens, such as 02:00.
	Start string `json:"start"`
	// LengthSeconds is elapsed time, from a minute to a week, so daylight saving never shortens a window.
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
		if from < 0 || to < 0 { // one day, or an error for Validate
			w.Weekdays = append(w.Weekdays, days)
			continue
		}
		for i := range (to-from+7)%7 + 1 {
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
		} else if slices.Contains(w.Weekdays[:i], day) {
			return fmt.Errorf("the day %s is given twice", day)
		}
	}
	if _, err := time.Parse(clockLayout, w.Start); err != nil {
		return fmt.Errorf("%.20q is not a start; use one from 00:00 to 23:59", w.Start)
	}
	if w.LengthSeconds < 60 || w.LengthSeconds > 7*24*3600 || w.LengthSeconds%60 != 0 {
		return errors.New("the length must be whole minutes, from 1m to 168h")
	}
	if w.TimeZone == "" || w.TimeZone == "Local" { // replicas could disagree about it
		return errors.New("name the time zone, such as Europe/Berlin or UTC")
	}
	return nil
}

// Openings returns when a valid window last opened, up to now, and when it opens next. zone is its
// TimeZone. A start that daylight saving skips or repeats still opens it once on that day.
func (w MaintenanceWindow) Openings(zone *time.Location, now time.Time) (last, next time.Time) {
	start, _ := time.Parse(clockLayout, w.Start)
	year, month, today := now.In(zone).Date()
	for day := today - 7; day <= today+8 && next.IsZero(); day++ {
		if !slices.Contains(w.Weekdays, weekdays[time.Date(year, month, day, 0, 0, 0, 0, time.UTC).Weekday()]) {
			continue
		}
		at := time.Date(year, month, day, start.Hour(), start.Minute(), 0, 0, zone)
		// West of UTC, time.Date resolves a skipped start to the hour before it.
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
	// Closed is set while none of them is open.
	Closed bool `json:"closed,omitempty"`
	// OpenedAt is when one last opened, and OpensAt when one opens next.
	OpenedAt time.Time `json:"opened_at,omitzero"`
	OpensAt  time.Time `json:"opens_at,omitzero"`
	// ClosesAt is when the last of the open ones ends. Another may have opened by then.
	ClosesAt time.Time `json:"closes_at,omitzero"`
}

// String describes the state, in the time zone of the next window.
func (s WindowStatus) String() string {
	if !s.Closed {
		return "open"
	}
	return "closed until " + s.OpensAt.Format(windowLayout)
}
