"""Reads the reservations in the contents of a summary.json."""


def codes_of(summary):
    return [one["code"] for one in summary["coded_reservations"]]


def texts_of(summary, *codes):
    return [one["text"] for one in summary["coded_reservations"] if one["code"] in codes]
