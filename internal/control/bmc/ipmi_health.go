package bmc

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"strings"

	ipmi "github.com/bougou/go-ipmi/pkg/client"
	"github.com/bougou/go-ipmi/pkg/command/storage"
	"github.com/bougou/go-ipmi/pkg/types"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/inventory"
)

const (
	maxSensorRecords = 1024
	maxNewLogEntries = 1000 // in one check; the next goes on from there
	lastRecord       = 0xffff
	bmcAddress       = 0x20
	codeNotPresent   = 0xcb
)

// faultStates are the states of a sensor that are faults, as bits by their offsets.
type faultStates struct{ critical, warning uint16 }

func states(offsets ...int) (mask uint16) {
	for _, offset := range offsets {
		mask |= 1 << offset
	}
	return mask
}

// worst returns the offset and the severity of the worst fault among the active states. The severity
// is "" if there is none.
func (f faultStates) worst(active uint16) (offset uint8, _ api.Severity) {
	if found := active & f.critical; found != 0 {
		return uint8(bits.Len16(found) - 1), api.SeverityCritical
	} else if found := active & f.warning; found != 0 {
		return uint8(bits.Len16(found) - 1), api.SeverityWarning
	}
	return 0, ""
}

// sensorTypes follows table 42-3 of IPMI 2.0.
var sensorTypes = map[types.SensorType]struct {
	kind partKind
	faultStates
}{
	0x01: {kind: kindTemperature},
	0x02: {kind: kindPower}, // voltage
	0x03: {kind: kindPower}, // current
	0x04: {kind: kindFan},
	0x05: {kindIntrusion, faultStates{warning: states(0)}},
	0x07: {kindProcessor, faultStates{states(0, 1, 2, 3, 4, 5, 6, 11), states(8, 10, 12)}},
	0x08: {kindPower, faultStates{states(1), states(2, 3, 4, 5, 6)}}, // a supply
	0x09: {kindPower, faultStates{states(6), states(5, 7)}},          // the whole unit
	0x0c: {kindMemory, faultStates{states(1, 2, 3, 10), states(0, 4, 5, 7, 9)}},
	0x0d: {kindDrive, faultStates{states(1, 6), states(2, 5)}},
	0x0f: {kindOther, faultStates{warning: states(0, 1)}}, // the firmware's self-test
	0x10: {kindMemory, faultStates{warning: states(0)}},   // too many corrected errors to log
	0x12: {kindOther, faultStates{critical: states(2)}},   // an undetermined failure
	0x13: {kindBus, faultStates{states(4, 5, 8, 9, 10), states(1, 2, 7, 11)}},
	0x19: {kindTemperature, faultStates{critical: states(1)}}, // of the chip set
	0x21: {kindBus, faultStates{warning: states(0)}},          // a slot
	0x29: {kindOther, faultStates{warning: states(0, 1)}},     // a battery
}

// genericStates follows table 42-2, whose states mean the same for every type of sensor.
var genericStates = map[types.EventReadingType]faultStates{
	types.EventReadingTypeThreshold:          {states(2, 4, 9, 11), states(0, 7)}, // events; a reading has other bits
	types.EventReadingTypePredictiveFailure:  {warning: states(1)},
	types.EventReadingTypeTransitionSeverity: {states(2, 3, 5, 6), states(1, 4)},
	types.EventReadingTypeRedundancy:         {states(5), states(1, 2, 3, 4, 6, 7)},
}

// thresholdReading has the bits of a reading: three lower thresholds, and then three upper ones.
var thresholdReading = faultStates{states(1, 2, 4, 5), states(0, 3)}

// A sensor is a record of the BMC's sensor repository, or the source of an event.
type sensor struct {
	name        string
	owner       types.GeneratorID
	number      uint8
	sensorType  types.SensorType
	readingType types.EventReadingType
	full        *types.SDRFull // nil if its readings have no unit
}

func (s sensor) kind() partKind { return cmp.Or(sensorTypes[s.sensorType].kind, kindOther) }

func (s sensor) faults() faultStates {
	if s.readingType == types.EventReadingTypeSensorSpecific {
		return sensorTypes[s.sensorType].faultStates
	}
	return genericStates[s.readingType]
}

func (s sensor) describe(offset uint8) string {
	if e := s.readingType.EventForOffset(s.sensorType, offset); e != nil {
		return strings.TrimSpace(e.EventName)
	}
	return fmt.Sprintf("state %d", offset)
}

func (d *ipmiDriver) checkHealth(ctx context.Context, h *healthCheck) {
	status, err := d.chassisStatus(ctx)
	if err != nil {
		h.skip("", "the BMC", err)
		return
	}
	for _, f := range []struct {
		present bool
		kind    partKind
	}{
		{status.PowerFault || status.PowerOverload, kindPower},
		{status.CollingFanFault, kindFan},
		{status.DriveFault, kindDrive},
	} {
		if f.present {
			h.add(condition.Finding{
				Key: keyHealth + string(f.kind), Severity: api.SeverityWarning,
				Message: fmt.Sprintf("the BMC reports a %s fault", f.kind), Remedy: remedies[f.kind],
			})
		}
	}
	sensors, err := d.listSensors(ctx)
	if err == nil && len(sensors) == 0 {
		err = errNotOffered
	}
	if err := cmp.Or(err, d.checkSensors(ctx, h, sensors)); err != nil {
		h.skip(keySensor, "the sensors", err)
	}
	if err := d.checkLog(ctx, h, sensors); err != nil {
		h.skip(keyLog, "the event log", err)
	}
}

func (d *ipmiDriver) listSensors(ctx context.Context) (all []sensor, _ error) {
	for id, n := uint16(0), 0; id != lastRecord; n++ {
		if n == maxSensorRecords {
			return all, fmt.Errorf("the BMC lists more than %d", maxSensorRecords)
		}
		record, next, err := d.readSensorRecord(ctx, id)
		if id == 0 && hasCode(err, codeNotPresent) {
			return nil, nil
		} else if err != nil {
			return all, err
		}
		if s, ok := parseSensor(record); ok {
			all = append(all, s)
		}
		id = next
	}
	return all, nil
}

// readSensorRecord reads a record at once, or in pieces if it does not fit in one answer.
func (d *ipmiDriver) readSensorRecord(ctx context.Context, id uint16) (record []byte, next uint16, err error) {
	const headerSize, pieceSize = 5, 16
	var r storage.GetSDRResponse
	request := &storage.GetSDRRequest{RecordID: id, ReadBytes: 0xff}
	err = d.exchange(ctx, request, &r)
	if err == nil || !errors.As(err, new(completionError)) || hasCode(err, codeNotPresent) {
		return r.RecordData, r.NextRecordID, err
	}
	var reservation storage.ReserveSDRRepoResponse
	if err := d.exchange(ctx, &storage.ReserveSDRRepoRequest{}, &reservation); err != nil {
		return nil, 0, err
	}
	request.ReservationID = reservation.ReservationID
	for size := headerSize; len(record) < size; {
		request.ReadOffset, request.ReadBytes = uint8(len(record)), uint8(min(size-len(record), pieceSize))
		if err := d.exchange(ctx, request, &r); err != nil {
			return nil, 0, err
		} else if len(r.RecordData) == 0 {
			return nil, 0, completionError(0)
		}
		if record = append(record, r.RecordData...); len(record) >= headerSize {
			size = min(headerSize+int(record[headerSize-1]), 0xff)
		}
	}
	return record, r.NextRecordID, nil
}

// parseSensor returns false for a record that describes no sensor with a reading.
func parseSensor(record []byte) (_ sensor, ok bool) {
	defer func() { recover() }() // go-ipmi trusts the lengths in a record
	switch r, err := types.ParseSDR(record, 0); {
	case err != nil:
	case r.Full != nil:
		f := r.Full
		return sensor{
			cleanText(r.SensorName()), f.GeneratorID, uint8(f.SensorNumber), f.SensorType, f.SensorEventReadingType, f,
		}, true
	case r.Compact != nil:
		c := r.Compact
		return sensor{
			cleanText(r.SensorName()), c.GeneratorID, uint8(c.SensorNumber), c.SensorType, c.SensorEventReadingType, nil,
		}, true
	}
	return sensor{}, false
}

// checkSensors reports the states that the BMC has determined. It compares no reading with a threshold.
func (d *ipmiDriver) checkSensors(ctx context.Context, h *healthCheck, sensors []sensor) (failure error) {
	names := map[string]int{}
	for _, s := range sensors {
		if names[s.name]++; names[s.name] > 1 { // Dell calls many of them "Temp" or "Status"
			s.name = fmt.Sprintf("%s %d", s.name, names[s.name])
		}
		// The sensors of other controllers, such as Intel's Management Engine, would need bridged requests.
		if uint8(s.owner.OwnerID()) != bmcAddress || s.faults() == (faultStates{}) {
			continue
		}
		var value uint8
		var active uint16
		err := d.query(ctx, func(ctx context.Context) error {
			unit := new(ipmi.CommandContext).WithResponderAddr(bmcAddress).WithResponderLUN(uint8(s.owner.LUN()))
			r, err := d.client.GetSensorReading(ipmi.WithCommandContext(ctx, unit), s.number)
			if err == nil && !r.ReadingUnavailable && !r.SensorScanningDisabled {
				value, active = r.Reading, uint16(r.OptionalData2&0x7f)<<8|uint16(r.OptionalData1)
			}
			return err
		})
		if err != nil && !errors.As(err, new(completionError)) {
			return err
		} else if err != nil && !isAbsent(err) {
			failure = err
		}
		if severity, message := s.judge(value, active); severity != "" {
			h.addSensor(s.name, s.kind(), severity, message)
		}
	}
	return failure
}

// isAbsent reports whether a BMC refused a reading because the part is absent or off, or the sensor has none.
func isAbsent(err error) bool {
	const invalidData, illegalForSensor, notInThisState = 0xcc, 0xcd, 0xd5
	codes := []completionError{codeNotPresent, invalidData, illegalForSensor, notInThisState}
	return slices.ContainsFunc(codes, func(code completionError) bool { return hasCode(err, code) })
}

func (s sensor) judge(value uint8, active uint16) (_ api.Severity, message string) {
	if !s.readingType.IsThreshold() {
		offset, severity := s.faults().worst(active)
		return severity, withReading(s.name, "reports: "+s.describe(offset), "")
	}
	offset, severity := thresholdReading.worst(active)
	state, reading := "is too low", ""
	if offset >= 3 {
		state = "is too high"
	}
	if s.full != nil && s.full.HasAnalogReading() {
		reading = fmt.Sprintf("%.5g %v", s.full.ConvertReading(value), s.full.SensorUnit)
	}
	return severity, withReading(s.name, state, reading)
}

// checkLog reads the entries that follow h.LogCursor, which is the last one read. Times are no cursor,
// because they may count from the BMC's start. IDs alone are none, because clearing the log resets them.
func (d *ipmiDriver) checkLog(ctx context.Context, h *healthCheck, sensors []sensor) error {
	const entrySize = 16
	var info storage.GetSELInfoResponse
	if err := d.exchange(ctx, &storage.GetSELInfoRequest{}, &info); err != nil {
		return err
	}
	if info.OperationSupport.Overflow || info.FreeBytes < entrySize {
		h.addFullLog()
	}
	if info.Entries == 0 {
		h.LogCursor = ""
		return nil
	}
	read := func(id uint16) (r storage.GetSELEntryResponse, err error) {
		err = d.exchange(ctx, &storage.GetSELEntryRequest{RecordID: id, ReadBytes: 0xff}, &r)
		return r, err
	}
	var next uint16 // 0 is the first entry
	if last, _ := hex.DecodeString(h.LogCursor); len(last) == entrySize {
		r, err := read(binary.LittleEndian.Uint16(last))
		if err == nil && string(r.Data) == string(last) {
			next = r.NextRecordID
		} else if err != nil && !hasCode(err, codeNotPresent) {
			return err
		}
	}
	var events []event
	defer func() { h.addEvents(events) }()
	for range maxNewLogEntries {
		if next == lastRecord {
			return nil
		}
		r, err := read(next)
		if err != nil {
			return err
		}
		next, h.LogCursor = r.NextRecordID, hex.EncodeToString(r.Data[:min(len(r.Data), entrySize)])
		if e, ok := parseEvent(r.Data, sensors); ok {
			events = append(events, e)
		}
	}
	if next == lastRecord {
		return nil
	}
	return fmt.Errorf("it has more than %d new entries; the next check reads on", maxNewLogEntries)
}

// parseEvent returns false for an entry that is not about a fault, or has a vendor's own format.
func parseEvent(entry []byte, sensors []sensor) (_ event, ok bool) {
	parsed, err := types.ParseSEL(entry)
	if err != nil || parsed.Standard == nil {
		return event{}, false
	}
	e := parsed.Standard
	source := sensor{number: uint8(e.SensorNumber), sensorType: e.SensorType, readingType: e.EventReadingType}
	source.name = fmt.Sprintf("sensor %#02x", source.number)
	for _, s := range sensors {
		if s.number == source.number && s.sensorType == source.sensorType {
			source.name = fmt.Sprintf("%q", s.name)
		}
	}
	offset, severity := source.faults().worst(1 << e.EventData.EventReadingOffset())
	found := event{
		key: fmt.Sprintf("%02x.%d", source.number, offset), id: hex.EncodeToString(entry), kind: source.kind(),
		severity: severity, text: fmt.Sprintf("%q for %s", source.describe(offset), source.name),
		ends: e.EventDir == types.EventDirDeassertion,
	}
	if e.SensorType == types.SensorTypeMemory && e.EventData.EventData1&0x30 == 0x30 { // the third byte is the module
		found.key += fmt.Sprintf(".%d", e.EventData.EventData3)
		found.text += fmt.Sprintf(", module %d", e.EventData.EventData3)
	}
	return found, severity != ""
}

// inventory has only the BMC's own version: IPMI has no standard commands for the rest.
func (d *ipmiDriver) inventory(ctx context.Context) Inventory {
	found := Inventory{Settings: map[string]string{}}
	d.inspect(ctx, func(ctx context.Context) error {
		r, err := d.client.GetDeviceID(ctx)
		if err == nil {
			version := fmt.Sprintf("%d.%02d", r.MajorFirmwareRevision, r.MinorFirmwareRevision)
			found.Firmware = []inventory.Firmware{{Name: "BMC", Version: version}}
		}
		return err
	})
	return found
}
