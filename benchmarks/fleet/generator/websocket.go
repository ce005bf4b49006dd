package main

import (
	"bufio"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"time"
)

const opBinary, opClose, opPing, opPong = 2, 8, 9, 10

// This payload of a close frame is the status code 1000.
var normalClosure = []byte{0x03, 0xe8}

var errUnavailable = errors.New("the registry responded with 503")

// dial opens a TCP connection from the pod's own address. The deadline stays in effect until it is reset.
func (p *pod) dial(deadline time.Time) (net.Conn, error) {
	count("attempts", 1)
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(p.IP)}, Deadline: deadline, KeepAlive: -1}
	choices := *endpoints.Load()
	socket, err := dialer.Dial("tcp", choices[rand.N(len(choices))])
	if err != nil {
		return nil, err
	}
	socket.SetDeadline(deadline)
	return countingSocket{socket}, nil
}

// A countingSocket counts the bytes that the server sends, including the overhead of TLS.
type countingSocket struct{ net.Conn }

func (s countingSocket) Read(buffer []byte) (int, error) {
	n, err := s.Conn.Read(buffer)
	count("received_bytes", n)
	return n, err
}

// A webSocket presents the payloads of its messages as one stream of bytes. Each write becomes one message.
type webSocket struct {
	net.Conn
	reader *bufio.Reader
	unread int // This many bytes of the current frame have not been read yet.
}

// openWebSocket connects as the pod's sidecar does. The description is added to the header X-Rollbook-Client.
func (p *pod) openWebSocket(path, subprotocol, description string, deadline time.Time) (*webSocket, error) {
	socket, err := p.dial(deadline)
	if err != nil {
		return nil, err
	}
	secure := tls.Client(socket, tlsConfig)
	request := fmt.Sprintf("GET %s HTTP/1.1\r\nHost: %s\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"+
		"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n"+
		"Sec-WebSocket-Protocol: %s\r\nX-Rollbook-Client: pod=%s&ip=%s&uptime=%.3f&%s\r\n",
		path, socket.RemoteAddr(), subprotocol, p.UID, p.IP, time.Since(p.started).Seconds(), description)
	if p.Token != "" {
		request += "Authorization: Bearer " + p.Token + "\r\n"
	}
	ws := &webSocket{Conn: secure, reader: bufio.NewReader(secure)}
	if err := ws.upgrade(request + "\r\n"); err != nil {
		socket.Close()
		return nil, err
	}
	return ws, nil
}

func (ws *webSocket) upgrade(request string) error {
	if _, err := io.WriteString(ws.Conn, request); err != nil {
		return err
	}
	response, err := http.ReadResponse(ws.reader, nil)
	if err != nil {
		return err
	}
	switch response.StatusCode {
	case http.StatusSwitchingProtocols:
		return nil
	case http.StatusServiceUnavailable:
		return errUnavailable
	}
	body, _ := io.ReadAll(response.Body)
	return fmt.Errorf("the registry responded with %s: %s", response.Status, body)
}

func (ws *webSocket) Read(buffer []byte) (int, error) {
	for ws.unread == 0 {
		if err := ws.readFrameHeader(); err != nil {
			return 0, err
		}
	}
	n, err := ws.reader.Read(buffer[:min(len(buffer), ws.unread)])
	ws.unread -= n
	return n, err
}

// readFrameHeader starts the next data frame, or handles an entire control frame.
func (ws *webSocket) readFrameHeader() error {
	header, err := ws.take(2)
	if err != nil {
		return err
	}
	opcode, length := header[0]&0x0f, int(header[1])
	if length >= 126 {
		extended, err := ws.take(2 + 6*(length-126))
		if err != nil {
			return err
		}
		length = 0
		for _, digit := range extended {
			length = length<<8 | int(digit)
		}
	}
	if opcode < opClose {
		ws.unread = length
		return nil
	}
	payload, err := ws.take(length)
	if err != nil {
		return err
	}
	switch opcode {
	case opPing:
		return ws.writeFrame(opPong, payload)
	case opClose:
		ws.writeFrame(opClose, payload)
		return io.EOF
	}
	return nil
}

// take consumes n bytes, which are valid only until the next read.
func (ws *webSocket) take(n int) ([]byte, error) {
	data, err := ws.reader.Peek(n)
	if err == nil {
		ws.reader.Discard(n)
	}
	return data, err
}

func (ws *webSocket) Write(data []byte) (int, error) {
	return len(data), ws.writeFrame(opBinary, data)
}

// writeFrame sends a payload that is smaller than 64 KiB.
func (ws *webSocket) writeFrame(opcode byte, payload []byte) error {
	frame := append(make([]byte, 0, 8+len(payload)), 0x80|opcode, 0x80|byte(min(len(payload), 126)))
	if len(payload) >= 126 {
		frame = binary.BigEndian.AppendUint16(frame, uint16(len(payload)))
	}
	frame = binary.BigEndian.AppendUint32(frame, rand.Uint32())
	mask := frame[len(frame)-4:]
	for i, b := range payload {
		frame = append(frame, b^mask[i&3])
	}
	_, err := ws.Conn.Write(frame)
	return err
}
