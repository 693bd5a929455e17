package bmc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/bougou/go-ipmi/pkg/command/storage"
	"github.com/bougou/go-ipmi/pkg/types"

	"muster.internal/api"
)

// logPriorities gives the syslog priority of an entry by the severity of its fault, which is empty if it has none.
var logPriorities = map[api.Severity]string{"": "info", api.SeverityWarning: "warning", api.SeverityCritical: "crit"}

func (c *controller) EventLog(ctx context.Context) (api.LogBatch, error) {
	ctx, cancel := context.WithTimeout(ctx, c.ActionTimeout)
	defer cancel()
	log, err := c.driver.eventLog(ctx)
	if err != nil {
		return api.LogBatch{}, c.wrapError("read the event log", err)
	}
	if extra := len(log.Lines) - api.MaxBMCLogEntries; extra > 0 {
		log.Lines, log.Older = log.Lines[extra:], true
	}
	for i, l := range log.Lines {
		l.Message = c.redact(l.Message)
		if l.Time.Year() <= 2000 { // a clock that was never set counts from the BMC's start, or from 2000
			l.Time = time.Time{}
		}
		log.Lines[i] = l.Sanitized()
	}
	return log, nil
}

func (d *redfishDriver) eventLog(ctx context.Context) (log api.LogBatch, _ error) {
	w, err := d.startWalk(ctx)
	if err != nil {
		return log, err
	}
	system, err := w.resolve(link{d.found.Path})
	if err != nil {
		return log, err
	}
	services, failures := w.eventLogs(system.LogServices)
	for _, err := range failures {
		if err != nil && !isMissing(err) {
			return log, err
		}
	}
	if len(services) == 0 {
		return log, errNotOffered
	}
	for _, service := range services {
		entries, count, err := w.newestEntries(service.Entries.Path)
		if err != nil {
			return log, err
		}
		log.Older = log.Older || count > len(entries)
		for _, e := range entries {
			if !w.namesOtherHost(e.Message) {
				log.Lines = append(log.Lines, e.asLine(baseName(service.Path), d.Password))
			}
		}
	}
	// One log keeps its own order, because the BMC's clock may have been reset. Only time can order several.
	if len(services) > 1 {
		slices.SortStableFunc(log.Lines, func(a, b api.LogLine) int { return a.Time.Compare(b.Time) })
	}
	return log, nil
}

// asLine converts an entry. All its text is the BMC's own, so the password is removed wherever it occurs.
func (e logEntry) asLine(logName, password string) api.LogLine {
	created, _ := time.Parse(time.RFC3339, e.Created) // zero if it is unknown
	message := cmp.Or(e.Message, strings.TrimSpace(e.SensorType+" "+e.EntryCode))
	if password != "" {
		message = strings.ReplaceAll(message, password, "[redacted]")
	}
	return api.LogLine{Time: created.UTC(), Source: logName, Priority: logPriorities[severityOf(e.Severity)], Message: message}
}

// maxSELEntries limits the entries that eventLog reads over IPMI, which lists them only from the oldest.
const maxSELEntries = 4096

func (d *ipmiDriver) eventLog(ctx context.Context) (log api.LogBatch, _ error) {
	var info storage.GetSELInfoResponse
	if err := d.queryVerified(ctx, func(ctx context.Context) error {
		return d.client.Exchange(ctx, &storage.GetSELInfoRequest{}, &info)
	}); err != nil {
		return log, err
	}
	if info.Entries == 0 {
		return log, nil
	}
	sensors, _ := d.listSensors(ctx) // a sensor that is missing here is named by its number
	for id := uint16(0); id != lastRecord; {
		if len(log.Lines) == maxSELEntries {
			return log, errors.New("it is too long; save it and clear it, in the BMC's console or with ipmitool sel")
		}
		var r storage.GetSELEntryResponse
		if err := d.exchange(ctx, &storage.GetSELEntryRequest{RecordID: id, ReadBytes: 0xff}, &r); err != nil {
			return log, err
		}
		log.Lines = append(log.Lines, selLine(r.Data, sensors))
		id = r.NextRecordID
	}
	return log, nil
}

// selLine describes an entry of IPMI's system event log. An entry in a vendor's own format is shown in hex.
func selLine(entry []byte, sensors []sensor) api.LogLine {
	line := api.LogLine{Source: "SEL", Priority: "info", Message: fmt.Sprintf("vendor's record %x", entry)}
	parsed, err := types.ParseSEL(entry)
	if err != nil {
		return line
	}
	if parsed.OEMTimestamped != nil {
		line.Time = parsed.OEMTimestamped.Timestamp.UTC()
	}
	if parsed.Standard == nil {
		return line
	}
	e, _ := parseEvent(entry, sensors)
	line.Time, line.Message = parsed.Standard.Timestamp.UTC(), parsed.Standard.SensorType.String()+": "+e.text
	if e.ends {
		line.Message += " has ended"
	} else {
		line.Priority = logPriorities[e.severity]
	}
	return line
}
