"""The tables and sizes that the codecs share with the rounding of averages, with plans and with exports."""
