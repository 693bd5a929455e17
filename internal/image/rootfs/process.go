// Package rootfs describes the operating system in a disk image, without mounting it.
//
// The code that parses file systems runs in a child process, the "reader" (see package limited), which gets
// the image's bytes through a pipe. If the reader crashes or hangs, the image can therefore still be imported,
// with its operating system marked as unchecked.
package rootfs

import (
	"bufio"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"time"

	"muster.internal/api"
	"muster.internal/internal/image/limited"
)

const (
	// sizeVariable names the environment variable that makes the program run as the child process that
	// reads a disk image. Its value is the image's size in bytes.
	sizeVariable    = "MUSTER_READ_IMAGE"
	blockSize       = 64 << 10
	maxCachedBlocks = 512
	// resultFollows is what the child process sends in place of a block number, before its JSON result.
	resultFollows = -1

	timeLimit   = 5 * time.Minute
	resultLimit = 512 << 10
)

// init turns the program into the reader's process if sizeVariable is set. It then describes the disk that
// the parent serves, and exits before main starts.
func init() {
	size, err := strconv.ParseInt(os.Getenv(sizeVariable), 10, 64)
	if err != nil {
		return
	}
	limited.Enter(2 * timeLimit) // only a fallback: the parent kills this process at timeLimit, and reports that
	system := describe(io.NewSectionReader(pipedDisk{}, 0, size))
	if err := binary.Write(os.Stdout, binary.BigEndian, int64(resultFollows)); err != nil {
		os.Exit(1)
	}
	if err := json.NewEncoder(os.Stdout).Encode(system); err != nil {
		os.Exit(1)
	}
	os.Exit(0)
}

// A pipedDisk reads a disk through the parent process: it writes a block's number to standard output, and
// reads the block from standard input. The map caches recent blocks by number.
type pipedDisk map[int64][]byte

func (d pipedDisk) ReadAt(p []byte, offset int64) (done int, err error) {
	for done < len(p) {
		at := offset + int64(done)
		block := d[at/blockSize]
		if block == nil {
			block = make([]byte, blockSize)
			if err := binary.Write(os.Stdout, binary.BigEndian, at/blockSize); err != nil {
				return done, err
			}
			if _, err := io.ReadFull(os.Stdin, block); err != nil {
				return done, err
			}
			if len(d) == maxCachedBlocks {
				clear(d)
			}
			d[at/blockSize] = block
		}
		done += copy(p[done:], block[at%blockSize:])
	}
	return done, nil
}

// Describe returns what it can find out about the operating system on a disk, and lists the rest as unchecked.
// It fails only if ctx ends.
func Describe(ctx context.Context, disk *io.SectionReader) (*api.ImageSystem, error) {
	reading, cancel := context.WithTimeout(ctx, timeLimit)
	defer cancel()
	system, err := runReader(reading, disk)
	switch {
	case ctx.Err() != nil:
		return nil, ctx.Err()
	case err != nil && reading.Err() != nil:
		return unreadable(fmt.Errorf("reading its file systems took over %v", timeLimit)), nil
	case err != nil:
		return unreadable(err), nil
	}
	return system, nil
}

// runReader starts the reader's process, serves its requests for blocks of disk, and returns its result.
func runReader(ctx context.Context, disk *io.SectionReader) (system *api.ImageSystem, err error) {
	c, err := limited.Command(ctx, sizeVariable, strconv.FormatInt(disk.Size(), 10))
	if err != nil {
		return nil, err
	}
	blocks, out, err := limited.Start(c)
	if err != nil {
		return nil, fmt.Errorf("the reader of its file systems did not start: %w", err)
	}
	defer func() {
		c.Process.Kill()
		c.Wait() // the exit status is not needed, because the reader's last message has the result
	}()
	requests := bufio.NewReader(out)
	block := make([]byte, blockSize)
	for {
		var number int64
		if binary.Read(requests, binary.BigEndian, &number) != nil {
			return nil, errors.New("one of its file systems is damaged, or of a form that muster cannot read")
		}
		if number == resultFollows {
			if err := json.NewDecoder(io.LimitReader(requests, resultLimit)).Decode(&system); err != nil {
				return nil, fmt.Errorf("its description is incomplete, or has over %d KiB", resultLimit>>10)
			}
			return system, nil
		}
		if _, err := disk.ReadAt(block, number*blockSize); err != nil && err != io.EOF {
			return nil, err
		}
		blocks.Write(block) // if the reader has ended, the next request fails
	}
}
