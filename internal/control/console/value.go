package console

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"muster.internal/internal/domain/display"
)

// A value is a short piece of content: a table cell, a property or a badge. The zero
// value is shown as a dash.
type value struct {
	Text    string
	Href    string
	Detail  string           // a second, quieter line
	Warning string           // a second line that stands out
	Badge   display.Severity // show Text as a badge
	Mono    bool
	Time    time.Time
	Chips   []string
	Bar     *bar

	WarningTone display.Severity // the color of Warning; the default is Danger
}

func (value) template() string { return "value" }

// A bar shows how much of a total is used or done.
type bar struct {
	Value, Max int64
	Tone       display.Severity
}

func text[S ~string](s S) value { return value{Text: string(s)} }

func textf(format string, args ...any) value { return value{Text: fmt.Sprintf(format, args...)} }

// mono returns a value in a monospace font, for an identifier such as a serial number or an address.
func mono[S ~string](s S) value { return value{Text: string(s), Mono: true} }

func link(label, href string) value { return value{Text: label, Href: href} }

func badge[S ~string](state S) value { return labelBadge(display.State(state)) }

func labelBadge(l display.Label) value { return value{Text: stateLabel(l.Text), Badge: l.Severity} }

func number[N ~int | ~int64](n N) value { return text(strconv.FormatInt(int64(n), 10)) }

// at returns a time that is shown relative to now, with the exact time as a tooltip.
func at(t time.Time) value { return value{Time: t} }

// exactly returns a time that is shown to the second, in UTC.
func exactly(t time.Time) value { return value{Time: t, Text: t.UTC().Format(time.DateTime)} }

func atOrNever(t *time.Time) value {
	if t == nil {
		return text("Never")
	}
	return at(*t)
}

func changedBy(t time.Time, actor string) value {
	return at(t).withDetail(prefixed("by ", actorName(actor)))
}

// progress returns a bar with a label.
func progress[N ~int | ~int64](done, total N, t display.Severity, label string) value {
	return value{Text: label, Bar: &bar{int64(done), max(int64(total), 1), t}}
}

// usageBar returns a bar that has the color of a warning once it is 90% full.
func usageBar(used, total int64, label string) value {
	if total > 0 && used >= total-total/10 {
		return progress(used, total, display.Warning, label)
	}
	return progress(used, total, display.Busy, label)
}

func yesOrNo(b bool) value {
	if b {
		return text("Yes")
	}
	return text("No")
}

func chips(items ...string) value { return value{Chips: items} }

func labelChips(labels map[string]string) value { return chips(display.LabelPairs(labels)...) }

func (v value) withDetail(detail string) value {
	v.Detail = detail
	return v
}

func (v value) linkedTo(href string) value {
	v.Href = href
	return v
}

// IsEmpty reports whether the value has no content, apart from its Detail and Warning.
func (v value) IsEmpty() bool {
	hasText := v.Text != "" || !v.Time.IsZero()
	return !hasText && len(v.Chips) == 0 && v.Bar == nil
}

// orZero returns *p, or the zero value if p is nil.
func orZero[T any](p *T) (v T) {
	if p != nil {
		v = *p
	}
	return v
}

func sortedKeys[K ~string, V any](m map[K]V) []K { return slices.Sorted(maps.Keys(m)) }
