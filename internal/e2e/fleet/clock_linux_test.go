package fleet

import (
	"bytes"
	"debug/elf"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"time"
)

// Containers share the wall clock of the test system, and Go does not read it through a library that could be
// replaced. But time.Now adds one constant to the kernel's seconds. Changing that constant steps the wall clock
// of one program and leaves its monotonic clock alone, as a real step does. This works on amd64 only.

// clockConstant is the number of seconds from 1885, where the wall clock of a time.Time begins, to 1970.
const clockConstant = 2682288000

func encodeClockConstant(wrongBy time.Duration) []byte {
	return binary.LittleEndian.AppendUint32(nil, uint32(clockConstant+int64(wrongBy.Seconds())))
}

// findClockConstant returns the offset of the constant in an unchanged program.
func findClockConstant(program []byte) (int, error) {
	constant := encodeClockConstant(0)
	if n := bytes.Count(program, constant); n != 1 {
		return 0, fmt.Errorf("the program has the constant of time.Now %d times, want once", n)
	}
	return bytes.Index(program, constant), nil
}

// setClockOfProgram replaces the file target by a copy of original whose clock is wrong.
func setClockOfProgram(original, target string, wrongBy time.Duration) error {
	program, err := os.ReadFile(original)
	if err != nil {
		return err
	}
	offset, err := findClockConstant(program)
	if err != nil {
		return err
	}
	copy(program[offset:], encodeClockConstant(wrongBy))
	if err := os.WriteFile(target+".new", program, 0o755); err != nil {
		return err
	}
	return os.Rename(target+".new", target)
}

// setClockOfProcess steps the clock of a unit's running program. A restart corrects it.
func (h siteHost) setClockOfProcess(unit string, wrongBy time.Duration) error {
	pid, err := h.try("systemctl show --value --property=MainPID " + unit)
	if err != nil {
		return err
	}
	process := "/proc/" + h.leader + "/root/proc/" + pid
	program, err := os.ReadFile(process + "/exe")
	if err != nil {
		return err
	}
	offset, err := findClockConstant(program)
	if err != nil {
		return err
	}
	executable, err := elf.NewFile(bytes.NewReader(program))
	if err != nil {
		return err
	}
	text := executable.Section(".text")
	memory, err := os.OpenFile(process+"/mem", os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = memory.WriteAt(encodeClockConstant(wrongBy), int64(text.Addr-text.Offset)+int64(offset))
	return errors.Join(err, memory.Close())
}
