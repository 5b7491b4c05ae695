"""Turns Cinder's QoS specs into Ogee's rate limits. The keys are those of libvirt's <iotune>."""

LIMITS = {
    "total_iops_sec": "iops", "read_iops_sec": "read_iops", "write_iops_sec": "write_iops",
    "total_bytes_sec": "bytes", "read_bytes_sec": "read_bytes", "write_bytes_sec": "write_bytes",
}
KEYS = {key + suffix for key in LIMITS for suffix in ("", "_max", "_max_length")}


def limits(specs):
    """All six limits, for Client.set_limits(). Those that `specs` lacks are lifted.

    Raises ValueError for a value that is no whole number. The MDS checks the ranges.

    >>> found = limits({"read_iops_sec": "500", "read_iops_sec_max": "900"})
    >>> found["read_iops"], found["iops"]
    ({'rate': 500, 'burst': 900, 'burst_seconds': 1}, {'rate': 0})
    >>> limits({"total_bytes_sec": "10M"})
    Traceback (most recent call last):
    ValueError: the QoS spec total_bytes_sec must be a whole number, not '10M'
    """
    def number(key, default="0"):
        text = specs.get(key, default)
        if not text.isdecimal():
            raise ValueError(f"the QoS spec {key} must be a whole number, not {text!r}")
        return int(text)

    def limit(key):
        rate, burst = number(key), number(f"{key}_max")
        if burst in (0, rate):
            return {"rate": rate}
        return {"rate": rate, "burst": burst, "burst_seconds": number(f"{key}_max_length", "1")}

    return {name: limit(key) for key, name in LIMITS.items()}
