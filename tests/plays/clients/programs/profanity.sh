#!/bin/bash
exec profanity
